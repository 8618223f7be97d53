"""All agents read the same names, files and gossip, so none of those may raise an unexpected exception."""

import base64
import json
import ssl
from contextlib import suppress
from functools import partial
from random import Random
from unittest.mock import AsyncMock, Mock

import pytest
import trustme

from mirror.config.reload import LiveSettings
from mirror.config.runtimes.routed_registries import bypassing
from mirror.config.runtimes.toml_text import key_text, value_text
from mirror.config.settings.settings import Settings, load
from mirror.core.content.source import Request
from mirror.core.observability.metrics import Metrics
from mirror.core.oci import Digest, InvalidReferenceError, Kind, Tag, image_name, parse_image_name
from mirror.p2p.cluster.keys import TagFact, TagKey, Use, fact_key, tag_group
from mirror.p2p.cluster.tag_precedence import Fact, Origin
from mirror.prefetch.cover.workload_list import WorkloadList
from mirror.prefetch.login_files import LoginFiles
from mirror.stores import TagRemoved, TagSet
from mirror.stores.containerd.pin_ranks import RANK_LABEL, ImageRanks, Rank
from mirror.stores.containerd.pins import _manifests
from mirror.stores.spare_copies import Need
from mirror.upstream.endpoints import Registries
from mirror.upstream.urls import Url
from tests.support.noting_agent import APP, GROUP, NOW, V1, Agent
from tests.support.odd_inputs import VALUES, mutated, odd_key, odd_name

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.release) for each in range(1, 9))]),
]
KEY = ssl.DER_cert_to_PEM_cert(b"\x30\x77" + Random(0).randbytes(0x77)).replace("CERTIFICATE", "EC PRIVATE KEY")
PASTED = (KEY, base64.b64encode(KEY.encode()).decode(), "".join(KEY.splitlines()[1:-1]), KEY.replace("\n", " "))


def valid_names(rng, count):
    for _ in range(count):
        with suppress(InvalidReferenceError):
            yield image_name(odd_name(rng))


def test_a_name_that_the_parser_accepts_suits_every_later_step(seed, tmp_path):
    names, registries = list(dict.fromkeys(valid_names(Random(seed), 3000))), Registries({})
    assert any(each.startswith("[") for each in names)
    assert WorkloadList.parse(WorkloadList.of(names, (), 0).text().encode()).current == tuple(names)
    for name in names:
        repository, reference = parse_image_name(name)
        use = Use(name, reference if isinstance(reference, Digest) else Digest.of(b""))
        assert Use.parse(use.key) == use
        [endpoint] = registries.route(Request(repository, Kind.MANIFEST, reference))
        assert Url.parse(endpoint.address(f"/v2/{repository.name}/tags/list")).origin.host.encode("idna")
        assert LoginFiles(Settings, registries, lambda _: False).setting_for(name, is_requested=True) == ""
        assert bypassing([repository.registry], tmp_path, 29990, docker=False) <= {repository.registry}


def add_odd_image(rng, agent):
    def add(document):
        digest = agent.add(mutated(rng, document) if rng.random() < 0.5 else document)
        return {"digest": str(digest), "size": 1, "platform": {"os": "linux", "architecture": "amd64", "variant": "v1"}}

    root = add({"config": add({"os": "linux", "architecture": "arm"}), "layers": [add({"n": rng.randrange(3)})] * 2})
    while rng.random() < 0.4:
        root = add({"manifests": [root, rng.choice([root, add({"manifests": []})])]})
    return Digest.parse(root["digest"])


async def test_tag_notes_bear_odd_images_names_times_and_keys(seed, tmp_path):
    rng = Random(seed)
    for _ in range(30):
        agent = Agent(tmp_path)
        names = [each for each in map(parse_image_name, valid_names(rng, 60)) if isinstance(each[1], Tag)][:2]
        images = [add_odd_image(rng, agent) for _ in range(3)]
        for _ in range(40):
            name, image, at = rng.choice(names), rng.choice(images), rng.choice([0, NOW, NOW + 1, 2**38, 2**64 - 1])
            fact = Fact(rng.choice(list(Origin)), at * 1000, rng.choice([image, None]), rng.choice([(), ("", "a/b")]))
            note, agent.pulled = odd_key(rng, fact_key(tag_group(*name), fact)), rng.random() < 0.5
            match rng.randrange(7):
                case 0:
                    agent.other.add(note)
                case 1:
                    agent.other.add(odd_key(rng, TagKey(rng.choice(list(TagFact)), at, image, tag_group(*name)).key))
                case 2:  # containerd takes an image's time from the client's SOURCE_DATE_EPOCH
                    agent.notes.heard(TagSet(*name, image, rng.choice([-1, 0, NOW, 2**38])))
                case 3:
                    agent.notes.heard(TagRemoved(*name))
                case 4:
                    agent.remove(image)
                case 5:
                    agent.stored[image] = [*agent.stored.get(image, ()), note.decode(errors="replace")]
                    agent.add(json.loads(agent.blob_file(image).read_bytes()))
                case _:
                    await agent.settle()
        agent.other.add(answer := fact_key(GROUP, Fact(Origin.REGISTRY, NOW * 1000, ordinary := agent.add_image())))
        await agent.settle()
        assert agent.stored[ordinary] == (answer.decode(),)
        assert agent.tags.known(APP, V1, NOW).last == ordinary


async def test_pins_rank_odd_images_with_odd_labels(seed, tmp_path):
    rng, store = Random(seed), Agent(tmp_path)
    images = list(dict.fromkeys(add_odd_image(rng, store) for _ in range(200)))
    label = Rank(is_copy=True, copy_need=Need.LISTED, used_at=NOW).label().encode()
    saved = [
        Mock(digest=str(each), labels={RANK_LABEL: odd_key(rng, label).decode(errors="replace")}) for each in images
    ]
    containerd = Mock(labelled_content=AsyncMock(return_value=saved), set_content_labels=AsyncMock())
    ranks = ImageRanks(["k8s.io"], store.blob_file, keeps_copies=True)
    await ranks.load(containerd)
    for _ in range(5):
        store.blob_file(rng.choice(images)).unlink(missing_ok=True)
        ranks.use(running := rng.sample(images, 20))
        ranks.keep_copies({each: rng.choice(list(Need)) for each in rng.sample(images, 20)})
        await ranks.update(set(images[::2]), NOW)
        await ranks.save(containerd)
        assert {ranks.of_object(part).need for each in running for part in ranks.parts(each)} == {Need.RUNNING}
        assert _manifests(running, store.blob_file) >= set(running)


async def test_a_reload_applies_an_odd_file_or_explains_it_without_repeating_a_key(seed, tmp_path, caplog):
    rng, file, pem = Random(seed), tmp_path / "skvaller.toml", str(tmp_path / "client.pem")
    trustme.CA().issue_cert("client").private_key_and_cert_chain_pem.write_to_path(pem)
    (hosts := tmp_path / "certs.d/a.test/hosts.toml").parent.mkdir(parents=True)
    tls = {"url": "https://a.test", "ca_file": pem, "client_certificate_file": pem, "client_key_file": pem}
    rules = {"exclude": ["a/*"], "tag_rules": {"*": "cluster"}, "tag_ttl_s": 60, "mirrors": [dict(tls)]}
    paths = {"registries_dir": str(hosts.parent.parent), "registries_conf": str(tmp_path / "registries.conf")}
    host = {"ca": [pem], "client": [[pem, pem]], "header": {"a": ["b"]}, "capabilities": ["pull"]}
    host["rewrite"] = {"a{99999999999999999999}": "b"}
    mirrors = [{"location": "127.0.0.1:29990/a.test"}, {"location": "b.test", "insecure": True}]
    documents = {
        file: {"registry_auth_file": pem, "grace_s": 1, "registries": {"a.test": tls | rules}},
        hosts: {"server": "https://a.test", "host": {"https://b.test": host}},
        tmp_path / "registries.conf": {"registry": [{"prefix": "a.test", "location": "a.test", "mirror": mirrors}]},
    }
    texts = ("/a\0", "/" + "a-" * 200, f"{pem}/x", "http://[a.b]", "https://a..b:x", "[", "nan", "9" * 5000)
    values = [each for each in VALUES if each not in (None, [None])] + [*texts, *PASTED]

    def write(path, document):
        path.write_text("".join(f"{key_text(key)} = {value_text(value)}\n" for key, value in document.items()))

    for path, document in documents.items():
        write(path, document)
    read = partial(load, paths, {}, file)
    live = LiveSettings(read(), read, file, Metrics().live())
    for path in rng.choices(list(documents), k=150):
        write(path, document := mutated(rng, documents[path], values))
        before = live.settings
        caplog.clear()
        await live._read_again()
        assert live._signature()
        if refusal := live.state()["refused"]:
            assert refusal.startswith(f"{file}, line "), document
            assert live.settings is before
        assert not any(each[50:80] in caplog.text for each in PASTED), document
        write(path, documents[path])
