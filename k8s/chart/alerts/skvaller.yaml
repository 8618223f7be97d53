# Alert rules, for Prometheus itself (`rule_files`) as for the chart's PrometheusRule. Each tells in `description` what it
# means and what to do. None asks for haste: when an agent does not help, runtimes go to their registries.
groups:
  - name: skvaller
    rules:
      - alert: SkvallerWrongBytes
        expr: sum by (instance) (increase(skvaller_blamed_deliveries_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: A node or registry gave {{ $labels.instance }} wrong bytes.
          description: >-
            An object did not have the digest it was asked by. It was not given on, and who gave it is asked no more for
            it. The log of the agent names who it was ("gave wrong bytes"). Is it always the same node, look for a bad
            disk or memory there, and remove the image from it; is it the registry, or a cache in front of it, tell
            whoever runs that.

      - alert: SkvallerIndexRepaired
        expr: sum by (instance) (increase(skvaller_gossip_audit_mismatches_total[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: The index of {{ $labels.instance }} contradicted another node's, and repaired itself.
          description: >-
            What this node knew of another one's content did not have the hash that the other one tells, so it was
            fetched anew. Pulls are not harmed, but this should never happen: report it, with the versions of all agents
            (skvaller_build_info) and the log of this one.

      - alert: SkvallerMembersMissing
        expr: >-
          skvaller_gossip_members_normal
          < on () group_left () 0.9 * (count(skvaller_build_info) - 1)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} knows only {{ $value }} of the other agents."
          description: >-
            More agents run than this one is in touch with, so it finds less at its peers and asks registries more. Run
            `skvaller doctor` on the node: it tells whether secret, cluster name and addresses fit. Are the gossip ports
            (29992 and 29993) open among all nodes? When several clusters are scraped by one Prometheus, and each has a
            label, compare within it.

      - alert: SkvallerDown
        expr: up == 0 and on (job, instance) last_over_time(skvaller_build_info[6h])
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The agent on {{ $labels.instance }} does not run.
          description: >-
            The node is there, and its runtime asks the registries for everything. Look at the log of the agent that
            ended (`kubectl logs --previous`, or `journalctl -u skvaller`). If the agent does run, Prometheus does not
            reach its metrics port (29994).

      - alert: SkvallerStepsAside
        expr: >-
          sum by (instance) (rate(skvaller_requests_total{face="client", source="aside", status="5xx"}[10m]))
          / sum by (instance) (rate(skvaller_requests_total{face="client"}[10m])) > 0.1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} sends {{ $value | humanizePercentage }} of requests to the registry itself."
          description: >-
            No source answered for these, so the runtime was told to ask the registry, which works, but slower. The log
            says why ("no source for"): is the registry out of reach from this node, does it need a proxy (HTTPS_PROXY)
            or a CA (registries), does name resolution work?

      - alert: SkvallerBypassed
        expr: >-
          sum by (instance) (increase(skvaller_store_events_total{event="ContentAdded"}[1h])) > 0
          unless on (instance)
          sum by (instance) (skvaller_requests_total{face="client"})
          > (sum by (instance) (skvaller_requests_total{face="client"} offset 1h)
          or on (instance) 0 * skvaller_build_info)
          unless on (instance) time() - process_start_time_seconds < 3600
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Pulls on {{ $labels.instance }} bypass the mirror.
          description: >-
            The node got new images within the last hour, and its runtime did not ask the agent for any. Run `skvaller
            doctor` on the node: mostly containerd does not read hosts.toml files, or others than those that name the
            agent. It is no fault if the images were imported or belong to registries that are not to be mirrored.

      - alert: SkvallerRuntimeSilent
        expr: skvaller_store_answers == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The containerd of {{ $labels.instance }} does not answer its agent.
          description: >-
            The agent serves nothing of this node until it does, and says so to the others. Is containerd running, and
            is its socket where the setting containerd_socket says?

      - alert: SkvallerSwitchedOff
        expr: skvaller_mirroring == 0
        for: 1h
        labels:
          severity: info
        annotations:
          summary: The agent on {{ $labels.instance }} mirrors nothing.
          description: >-
            Its kill switch is thrown, so runtimes ask the registries themselves. When what it was thrown for is over,
            `skvaller mirroring` on the node tells where: `skvaller mirroring on --everywhere` and `skvaller mirroring
            on` undo it, or the setting `mirroring` in its file.

      - alert: SkvallerSettingsRefused
        expr: increase(skvaller_reloads_total{result="refused"}[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: The configuration file of {{ $labels.instance }} is wrong, and was not taken.
          description: >-
            The agent goes on with the settings that it had, and would not start with these. Its log names the line and
            the key ("the settings stay as they are").

      - alert: SkvallerSlowLoop
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(skvaller_event_loop_lag_seconds_bucket[10m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The agent on {{ $labels.instance }} is late by {{ $value | humanizeDuration }}.
          description: >-
            Everything it does waits that long, and at 3 seconds it gives up and restarts. It lacks CPU: look at
            the node's load and at the limits of the pod. Does it have enough and stays slow, report it.

      - alert: SkvallerRestarts
        expr: changes(process_start_time_seconds[1h]) > 3 and on (instance) skvaller_build_info
        labels:
          severity: warning
        annotations:
          summary: The agent on {{ $labels.instance }} restarted {{ $value }} times within an hour.
          description: >-
            Meanwhile runtimes go to their registries. The end of its previous log says why (`kubectl logs --previous`,
            `journalctl -u skvaller`); out of memory is told by the pod's last state.

      - alert: SkvallerNameTaken
        expr: sum by (instance) (increase(skvaller_gossip_conflicts_total[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: Another node has the name of {{ $labels.instance }}.
          description: >-
            Names of nodes are unique in a cluster; the agent that came later does not start. Give one of them another
            `name`. Two clusters that share a secret need different `cluster` names.

      - alert: SkvallerIndexBehind
        expr: skvaller_gossip_lag_seconds > 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The index of {{ $labels.instance }} lacks something for {{ $value | humanizeDuration }}.
          description: >-
            It knows that other nodes have something new, and does not get it: it is cut off from some of them, or very
            busy. `skvaller members` on the node shows whom it cannot reach; port 29993 must be open both ways.

      - alert: SkvallerNotAdvertised
        expr: sum by (instance) (increase(skvaller_gossip_refused_keys_total[1h])) > 0
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.instance }} has more objects than it can advertise."
          description: >-
            An agent advertises at most 65,536 objects and tags: all tags with their manifests, then the latest objects.
            Others take the rest from elsewhere. Remove images that nobody uses from this node.

      - alert: SkvallerStrangers
        expr: >-
          sum by (instance) (increase(skvaller_gossip_refused_connections_total[10m])) > 50
          or sum by (instance) (increase(skvaller_refused_requests_total{face="peer", reason=~"mac|no_mac"}[10m])) > 50
        labels:
          severity: info
        annotations:
          summary: Somebody without the cluster's secret keeps knocking at {{ $labels.instance }}.
          description: >-
            They got nothing. Mostly it is an agent with another secret (a rotation that was not finished, another
            cluster with these seeds) or a port scanner; `skvaller doctor` on the node counts them.

      - alert: SkvallerSlotsTaken
        expr: skvaller_uploads / skvaller_upload_slots > 0.95
        for: 15m
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.instance }} gives as many blobs at once as it may."
          description: >-
            Further nodes are sent to other holders. Is that one node for long, it may be the only one that has a popular
            image; is it all of them, raise upload_slots if their network is not the limit.

      - alert: SkvallerPushedImagesAtRisk
        expr: max(skvaller_pushed_images_under_replicated) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} pushed images have too few copies."
          description: >-
            A pushed image is lost when all nodes that hold it are lost. `skvaller images` lists the images and why other
            nodes cannot take a copy. Remove images, raise push_bytes_max, or push an image without copies again.
