"""`skvaller install` on freshly installed machines, each with its own systemd, containerd and root directory."""

from contextlib import AsyncExitStack
from functools import partial

import pytest

from tests.integration.agents import CLIENT_PORT, READY_TIMEOUT_S, ROUTER_PORT
from tests.integration.install.machines import MEGABYTE, SKVALLER, files, refused, start_containerd, works
from tests.lab import Lab
from tests.lab.booted import booted
from tests.waiting import until

pytestmark = pytest.mark.timeout(300)


def changed_files(before: str, after: str) -> set[str]:
    """Return the files whose content differs between two results of `files`. Links belong to systemd and are
    ignored.
    """
    texts = [{line for line in each.splitlines() if len(line.split()[0]) == 64} for each in (before, after)]
    return {line.split()[1] for line in texts[0] ^ texts[1]}


def planned_files(said: str) -> set[str]:
    """The files that would be changed, as a dry run lists them."""
    return {line.split(": ")[1].split()[0] for line in said.splitlines() if line.startswith("would be ")}


async def test_two_machines_share_images_and_uninstall_restores_them(lab: Lab) -> None:
    registry = await lab.add_registry()
    async with AsyncExitStack() as stack:
        first, second = [await stack.enter_async_context(booted(node)) for node in await lab.add_machines(2)]
        before = []
        for machine in (first, second):
            await start_containerd(machine, registry)
            before.append(await files(machine))
        plan = await first.run(f"{SKVALLER} install --dry-run")
        assert f"start a new cluster, and others would reach it at {first.node.address}" in plan
        assert "--restart-containerd" in plan
        assert await files(first) == before[0]

        said = await first.run(f"{SKVALLER} install --restart-containerd")
        assert "A test pull went through the mirror" in said
        link = {"/usr/local/bin/skvaller", f"/etc/containerd/certs.d/{registry.name}_443_"}
        by_agent = {f"/var/lib/skvaller/epoch{end}" for end in ("", ".keys", ".met", ".grants")}
        assert planned_files(plan) - link == changed_files(before[0], await files(first)) - by_agent
        seed = f"--seeds {first.node.address}:{ROUTER_PORT}"
        assert seed in said
        assert "copy /etc/skvaller/secret" in await refused(second, f"{SKVALLER} install {seed}")
        said = await refused(second, f"{SKVALLER} install --secret-file /tmp/none {seed}")
        assert "--secret-file: /tmp/none: No such file or directory. Copy /etc/skvaller/secret" in said
        said = await refused(second, f"cat /tmp/none | {SKVALLER} install --secret-file - {seed}")
        assert "Did the command before the pipe fail?" in said
        second.path("/tmp/secret").write_bytes(first.path("/etc/skvaller/secret").read_bytes())
        said = await second.run(f"{SKVALLER} install --restart-containerd --secret-file /tmp/secret {seed}")
        assert "The agent knows 1 other node" in said
        assert await second.run("stat --format=%a /etc/skvaller/secret") == "600\n"

        image = await registry.publish("lib/app:v1", [MEGABYTE, 5 * MEGABYTE])
        await first.node.pull(image.name)
        for digest in image.objects():
            find = f"curl --silent 'http://127.0.0.1:{CLIENT_PORT}/-/api/find?what={digest}'"
            await until(partial(works, second, f"{find} | grep '\"{first.node.name}\"'"), READY_TIMEOUT_S)
        sent = registry.bytes_sent()
        await second.node.pull(image.name)
        assert registry.bytes_sent() - sent < MEGABYTE / 10

        # ctr and nerdctl pull into a different namespace than Kubernetes.
        tool = await registry.publish("lib/tool:v1", [MEGABYTE])
        pull = f"ctr images pull --hosts-dir /etc/containerd/certs.d {tool.name}"
        await first.run(pull)
        await registry.stop()
        await until(partial(works, second, pull))

        for machine in (first, second):
            # The agent writes this file in the background. That must not happen between two listings.
            await until(partial(works, machine, "test -e /var/lib/skvaller/epoch.met"), READY_TIMEOUT_S)
            await machine.run("systemd-analyze verify /etc/systemd/system/skvaller*.service")
            installed = await files(machine)
            again = await machine.run(f"{SKVALLER} install --restart-containerd")
            assert "created" not in again
            assert "changed" not in again.replace("unchanged", "")
            assert "run: systemctl restart" not in again
            assert changed_files(installed, await files(machine)) <= by_agent
        await first.run(f"touch {SKVALLER}")  # as an update does
        assert "run: systemctl restart skvaller.service" in await first.run(f"{SKVALLER} install")
        for machine, old in zip((first, second), before, strict=True):
            plan, installed = await machine.run("skvaller uninstall --dry-run"), await files(machine)
            assert planned_files(plan) - link == changed_files(old, installed)
            assert plan.count("_default/hosts.toml") == 1
            said = await machine.run("skvaller uninstall")
            assert await files(machine) == old
            assert said.count("left: ") == 1, "the program"
            assert "skvaller" not in await machine.run("systemctl list-units --all --plain --no-legend")
            assert "nothing here was installed" in await machine.run(f"{SKVALLER} uninstall")


async def test_the_agent_has_few_privileges_and_containerd_uses_it_only_while_it_runs(lab: Lab) -> None:
    registry = await lab.add_registry()
    [node] = await lab.add_machines(1)
    async with booted(node) as machine:
        drop_in = machine.path("/etc/systemd/system/containerd.service.d/proxy.conf")
        drop_in.parent.mkdir()
        drop_in.write_text("[Service]\nEnvironment=HTTPS_PROXY=http://127.0.0.1:3128\n")
        await machine.run("systemctl daemon-reload")
        await start_containerd(machine, registry)
        await machine.run(f"{SKVALLER} install --restart-containerd")
        status = await machine.run("cd /proc/$(systemctl show --value -p MainPID skvaller) && cat status environ")
        assert "https_proxy=http://127.0.0.1:3128" in status, "containerd's proxy"
        assert f"CapEff:\t{1 << 10:016x}" in status, "CAP_NET_BIND_SERVICE alone"
        assert "NoNewPrivs:\t1" in status
        assert "Seccomp:\t2" in status
        hosts = "cat /etc/containerd/certs.d/*/hosts.toml"
        assert await machine.run(f"{hosts} | grep -c 127.0.0.1:29990") != "0\n"
        await machine.run("systemctl stop skvaller")

        async def is_unconfigured() -> bool:
            return "127.0.0.1:29990" not in await machine.run(hosts)

        await until(is_unconfigured)
        await machine.node.pull((await registry.publish("lib/app:v1", [MEGABYTE])).name)


async def test_uninstall_leaves_no_failed_unit(lab: Lab) -> None:
    registry = await lab.add_registry()
    [node] = await lab.add_machines(1)
    async with booted(node) as machine:
        await start_containerd(machine, registry)
        hosts = "cat /etc/containerd/certs.d/*/hosts.toml"
        before = await machine.run(hosts)
        await machine.run(f"{SKVALLER} install --restart-containerd --push true")
        # systemd counts a unit as failed if it is stopped while it starts. This start lasts until then.
        drop_in = machine.path("/tmp/slow.conf")
        drop_in.write_text("[Service]\nExecStartPre=sleep infinity\n")
        await machine.run("install -D -t /run/systemd/system/skvaller-hosts.service.d /tmp/slow.conf")
        await machine.run("systemctl daemon-reload && systemctl --no-block restart skvaller-hosts")
        await until(partial(works, machine, "systemctl is-active skvaller-hosts | grep -x activating"))
        await refused(machine, "systemd-run --wait --unit skvaller-backup false")  # the operator's own unit
        await machine.run("skvaller uninstall")
        [left] = (await machine.run("systemctl list-units --all --plain --no-legend 'skvaller*'")).splitlines()
        assert left.startswith("skvaller-backup.service")
        assert await machine.run(hosts) == before


async def test_images_can_be_kept_in_a_directory_of_another_disk(lab: Lab) -> None:
    [node] = await lab.add_machines(1)
    async with booted(node) as machine:
        assert "does not see" in await refused(machine, f"{SKVALLER} install --layout-dir /home/models")
        assert "/etc/skvaller" not in await machine.run("ls --directory /etc/*")
        said = await machine.run(f"{SKVALLER} install --layout-dir '/data/some models' --layout-bytes-max 200G || true")
        assert "the agent does not answer" not in said
        assert "images are in /data/some models" in await machine.run("journalctl --unit skvaller || true")
        assert "blobs" in await machine.run("ls '/data/some models'")
        assert "left: /data/some models" in await machine.run("skvaller uninstall")


async def test_files_that_others_created_or_edited_are_kept_and_listed(lab: Lab) -> None:
    registry = await lab.add_registry()
    [node] = await lab.add_machines(1)
    async with booted(node) as machine:
        await start_containerd(machine, registry)
        await machine.run("mkdir /etc/skvaller; umask 022; openssl rand -base64 32 > /etc/skvaller/secret")
        secret = machine.path("/etc/skvaller/secret").read_text()
        assert "already holds another secret" in await refused(
            machine, f"openssl rand -base64 32 | {SKVALLER} install --secret-file -"
        )
        # A comment line does not make it a different secret.
        await machine.run(f"(echo '# ours'; cat /etc/skvaller/secret) | {SKVALLER} install --dry-run --secret-file -")
        unit = machine.path("/etc/systemd/system/skvaller.service")
        unit.write_text("[Service]\nExecStart=/bin/true\n")
        before = await files(machine)
        assert "skvaller.service: it exists" in await refused(machine, f"{SKVALLER} install")
        assert await files(machine) == before
        unit.unlink()
        # A run that is interrupted at any moment can be repeated.
        for moment in (0.3, 0.8, 1.5, 3):
            await machine.run(f"timeout -s KILL {moment} {SKVALLER} install --zone a || true")
        await machine.run(f"{SKVALLER} install --restart-containerd --zone a")
        settings = machine.path("/etc/skvaller/skvaller.toml")
        settings.write_text(f"# mine\n{settings.read_text()}upload_slots = 3\n")
        await machine.run(f"{SKVALLER} install --zone b --client-port 29980")
        assert settings.read_text().startswith("# mine\n")
        assert 'zone = "b"' in settings.read_text()
        assert "upload_slots = 3" in settings.read_text()
        assert "in zone b" in await machine.run("skvaller status"), "it asks the agent at its new port"
        said = await machine.run("skvaller uninstall")
        assert "left: /etc/skvaller/secret" in said
        assert "left: /etc/skvaller/skvaller.toml" in said
        assert machine.path("/etc/skvaller/secret").read_text() == secret
        assert await machine.run("ls /etc/skvaller") == "secret\nskvaller.toml\n"


async def test_the_agent_follows_the_address_of_its_machine(lab: Lab) -> None:
    [node] = await lab.add_machines(1)
    async with booted(node) as machine:
        assert await machine.run(f"{SKVALLER} install --dry-run | true") == "", "a closed pipe is no error"
        assert "does not have the address" in await refused(machine, f"{SKVALLER} install --address 192.0.2.7")
        await machine.run(f"{SKVALLER} install || true")
        # To IPv6 alone, where the kernel prefers a temporary address for outgoing connections.
        await machine.run(
            "echo 2 > /proc/sys/net/ipv6/conf/eth0/use_tempaddr && ip address add fd00::7/64 dev eth0 nodad mngtmpaddr "
            "&& ip route add default via fd00::1"
        )
        temporary = "ip route get 2001:db8::1 | grep 'src fd00:' | grep -v 'src fd00::7 '"
        await until(partial(works, machine, temporary))
        await machine.run("ip -4 address flush dev eth0")
        await until(partial(works, machine, "curl --fail --silent 'http://[fd00::7]:29994/metrics'"), 90)


async def test_the_password_of_a_seeds_url_is_neither_printed_nor_readable(lab: Lab) -> None:
    [node] = await lab.add_machines(1)
    async with booted(node) as machine:
        await machine.run("mkdir /tmp/none && mount --bind /tmp/none /run/systemd && openssl rand -base64 32 > /tmp/s")
        mode = "stat --format=%a /etc/skvaller/skvaller.toml"
        install = f"{SKVALLER} install --secret-file /tmp/s --seeds http://me:hunter2@{node.address}:1/seeds"
        assert "hunter2" not in await machine.run(f"{install} --dry-run && {install}")
        assert await machine.run(mode) == "600\n"
        await machine.run(f"{SKVALLER} install --seeds {node.address}:29993")
        assert await machine.run(mode) == "600\n", "permissions are never added"


async def test_the_settings_file_becomes_private_and_roots_own(lab: Lab) -> None:
    [node] = await lab.add_machines(1)
    async with booted(node) as machine:
        await machine.run("mkdir /tmp/none && mount --bind /tmp/none /run/systemd")
        file = "/etc/skvaller/skvaller.toml"
        for flags in ("", "", "--prefetch-provider 'KEY=hunter2 /bin/false get'"):
            assert "hunter2" not in await machine.run(f"{SKVALLER} install {flags}")
            assert await machine.run(f"stat --format='%a %U' {file}") == "600 root\n"
            await machine.run(f"chmod 644 {file} && chown nobody {file}")


async def test_without_systemd_install_prints_the_command_that_starts_the_agent(lab: Lab) -> None:
    registry = await lab.add_registry()
    [node] = await lab.add_machines(1)
    async with booted(node) as machine:
        await start_containerd(machine, registry)
        await machine.run("mkdir /tmp/none && mount --bind /tmp/none /run/systemd")
        said = await machine.run(f"{SKVALLER} install")
        assert "systemd does not run on this machine" in said
        [command] = [line for line in said.splitlines() if line.startswith("  /opt")]
        await machine.run("umount /run/systemd && systemctl restart containerd")
        await machine.run(f"setsid {command} > /tmp/log 2>&1 &")

        async def well() -> bool:
            return "A test pull went through the mirror" in await machine.run("skvaller doctor || true")

        await until(well)
        assert "an agent that answers" in await machine.run("skvaller uninstall")


@pytest.mark.release
async def test_uninstall_releases_the_lease_of_spare_copies(lab: Lab) -> None:
    registry, [node] = await lab.add_registry(), await lab.add_machines(1)
    async with booted(node) as machine:
        await start_containerd(machine, registry)
        await machine.run(f"{SKVALLER} install --restart-containerd")
        await machine.run("sed -i '1i prefetch_copies = 2' /etc/skvaller/skvaller.toml && systemctl restart skvaller")
        has_lease = partial(works, machine, "ctr leases ls --quiet | grep -x skvaller")
        await until(has_lease, READY_TIMEOUT_S)
        await machine.run(f"{SKVALLER} uninstall --dry-run")
        assert await has_lease()
        await machine.run(f"{SKVALLER} uninstall")
        assert not await has_lease()


@pytest.mark.release
async def test_a_file_that_the_service_cannot_read_is_refused_but_stops_no_upgrade(lab: Lab) -> None:
    [node] = await lab.add_machines(1)
    async with booted(node) as machine:
        await start_containerd(machine, await lab.add_registry())
        machine.path("/root/a.json").write_text('{"auths": {"login.test": {"username": "me", "password": "secret"}}}')
        await machine.run("ln -s /root/a.json /etc/link.json && install -m 600 -o nobody /root/a.json /etc/theirs.json")
        install = f"{SKVALLER} install --restart-containerd --registry-auth-file"
        has_login, before = "may pull from login.test", await files(machine)
        assert "does not see files below /root" in await refused(machine, f"{install} /etc/link.json")
        said = await refused(machine, f"{install} /etc/theirs.json")
        assert await files(machine) == before
        assert has_login in await machine.run(" && ".join(line for line in said.splitlines() if line.startswith("  ")))

        said = await machine.run("chown nobody /etc/skvaller/theirs.json && skvaller install")
        assert "warning: the service cannot read /etc/skvaller/theirs.json" in said
        assert "finds no credentials" in said

        drop_in = machine.path("/etc/systemd/system/skvaller.service.d/override.conf")
        drop_in.parent.mkdir()
        drop_in.write_text("[Service]\nProtectHome=read-only\n")
        assert has_login in await machine.run(f"systemctl daemon-reload && {install} /root/a.json")
