# Tests of the alert rules, for `promtool test rules`: each fires on its fault, and not in normal operation.
rule_files:
  - ../../k8s/chart/alerts/skvaller.yaml
evaluation_interval: 1m
tests:
  - interval: 1m
    name: a healthy agent among three raises nothing
    input_series:
      - series: skvaller_build_info{instance="a"}
        values: 1x90
      - series: skvaller_build_info{instance="b"}
        values: 1x90
      - series: skvaller_build_info{instance="c"}
        values: 1x90
      - series: skvaller_gossip_members_normal{instance="a"}
        values: 2x90
      - series: skvaller_blamed_deliveries_total{instance="a"}
        values: 3x90
      - series: skvaller_requests_total{instance="a", face="client", source="peer", status="2xx"}
        values: 0+100x90
      - series: skvaller_requests_total{instance="a", face="client", source="aside", status="5xx"}
        values: 0+5x90
      - series: skvaller_event_loop_lag_seconds_bucket{instance="a", le="0.01"}
        values: 0+240x90
      - series: skvaller_event_loop_lag_seconds_bucket{instance="a", le="+Inf"}
        values: 0+240x90
      - series: skvaller_gossip_refused_connections_total{instance="a"}
        values: 0+1x90
      - series: skvaller_uploads{instance="a"}
        values: 3x90
      - series: skvaller_upload_slots{instance="a"}
        values: 64x90
      - series: skvaller_store_answers{instance="a"}
        values: 1x90
      - series: skvaller_mirroring{instance="a"}
        values: 1x90
      - series: skvaller_settings_refused{instance="a"}
        values: 0x90
      - series: skvaller_reloads_total{instance="a", result="done"}
        values: 0x70 1x20
      - series: process_start_time_seconds{instance="a"}
        values: 1000x90
      - series: skvaller_gossip_lag_seconds{instance="a"}
        values: 0 1 0 70 0x90
    promql_expr_test:
      - expr: count(ALERTS) or vector(0)
        eval_time: 80m
        exp_samples:
          - value: 0

  - interval: 1m
    name: a node that gets images without its agent fires the bypass alert, unlike one that uses it, restarted or is idle
    input_series:
      - series: skvaller_build_info{instance="bypasses"}
        values: 1x150
      - series: skvaller_build_info{instance="stopped asking"}
        values: 1x150
      - series: skvaller_build_info{instance="asks"}
        values: 1x150
      - series: skvaller_build_info{instance="asks for the first time"}
        values: 1x150
      - series: skvaller_build_info{instance="restarted"}
        values: 1x150
      - series: skvaller_build_info{instance="has nothing new"}
        values: 1x150
      - series: skvaller_store_events_total{instance="bypasses", event="ContentAdded"}
        values: 500x100 512x50
      - series: skvaller_store_events_total{instance="stopped asking", event="ContentAdded"}
        values: 500x100 512x50
      - series: skvaller_requests_total{instance="stopped asking", face="client", source="peer", status="2xx"}
        values: 40x150
      - series: skvaller_store_events_total{instance="asks", event="ContentAdded"}
        values: 500x100 512x50
      - series: skvaller_requests_total{instance="asks", face="client", source="peer", status="2xx"}
        values: 40x100 52x50
      - series: skvaller_store_events_total{instance="asks for the first time", event="ContentAdded"}
        values: 500x100 512x50
      - series: skvaller_requests_total{instance="asks for the first time", face="client", source="peer", status="2xx"}
        values: _x100 12x50
      - series: skvaller_store_events_total{instance="restarted", event="ContentAdded"}
        values: 500x100 480x50
      - series: process_start_time_seconds{instance="restarted"}
        values: 1000x100 7000x50
      - series: skvaller_store_events_total{instance="has nothing new", event="ContentAdded"}
        values: 500x150
    alert_rule_test:
      - alertname: SkvallerBypassed
        eval_time: 130m
        exp_alerts:
          - exp_labels: {instance: bypasses, severity: warning}
            exp_annotations:
              summary: Pulls on bypasses bypass the mirror.
              description: &bypassed >-
                The node got new images in the last hour without using its agent. Run `skvaller doctor` on the node.
                Usually containerd does not read hosts.toml files, or reads another directory. Ignore this if the images
                were imported or their registry is not mirrored.
                See docs/troubleshooting.md#a-pull-bypassed-the-mirror.
          - exp_labels: {instance: stopped asking, severity: warning}
            exp_annotations:
              summary: Pulls on stopped asking bypass the mirror.
              description: *bypassed

  - interval: 1m
    name: the only agent of a cluster fires no alert about missing members
    input_series:
      - series: skvaller_build_info{instance="a"}
        values: 1x30
      - series: skvaller_gossip_members_normal{instance="a"}
        values: 0x30
    alert_rule_test:
      - alertname: SkvallerMembersMissing
        eval_time: 25m

  - interval: 1m
    name: an agent that knows none of the two others, for long enough
    input_series:
      - series: skvaller_build_info{instance="a"}
        values: 1x30
      - series: skvaller_build_info{instance="b"}
        values: 1x30
      - series: skvaller_build_info{instance="c"}
        values: 1x30
      - series: skvaller_gossip_members_normal{instance="a"}
        values: 2x5 0x25
      - series: skvaller_gossip_members_normal{instance="b"}
        values: 2x30
    promql_expr_test:
      - expr: count(ALERTS{alertname="SkvallerMembersMissing", instance="a", alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - value: 1
      - expr: count(ALERTS{alertname="SkvallerMembersMissing", instance="b"}) or vector(0)
        eval_time: 20m
        exp_samples:
          - value: 0
      - expr: count(ALERTS{alertname="SkvallerMembersMissing", alertstate="firing"}) or vector(0)
        eval_time: 10m
        exp_samples:
          - value: 0

  - interval: 1m
    name: an agent that stays down, one that restarts, one whose node is gone, and another program that is down
    input_series:
      - series: up{job="pods", instance="down"}
        values: 1x10 0x50
      - series: skvaller_build_info{job="pods", instance="down"}
        values: 1x10 _x50
      - series: up{job="skvaller", instance="restarts"}
        values: 1x10 0x5 1x45
      - series: skvaller_build_info{job="skvaller", instance="restarts"}
        values: 1x10 _x5 1x45
      - series: up{job="skvaller", instance="gone"}
        values: 1x10
      - series: skvaller_build_info{job="skvaller", instance="gone"}
        values: 1x10
      - series: up{job="skvaller", instance="never started"}
        values: 0x60
      - series: up{job="other", instance="down"}
        values: 0x60
    promql_expr_test:
      - expr: count by (job, instance) (ALERTS{alertname="SkvallerDown", alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - labels: '{job="skvaller", instance="never started"}'
            value: 1
          - labels: '{job="pods", instance="down"}'
            value: 1

  - interval: 1m
    name: a failing registry fires one alert, however many nodes see it
    input_series:
      - series: skvaller_registry_state_start_time_seconds{instance="a", registry="r", state="down"}
        values: 60x40
      - series: skvaller_registry_state_start_time_seconds{instance="b", registry="r", state="down"}
        values: 120x40
      - series: skvaller_registry_state_start_time_seconds{instance="b", registry="hub", state="rate_limited"}
        values: 120x40
      - series: skvaller_registry_state{instance="a", registry="r", state="down"}
        values: 1x40
      - series: skvaller_requests_total{instance="a", registry="r", face="client", source="aside", status="5xx"}
        values: 0+5x40
    promql_expr_test:
      - expr: count by (alertname, registry) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="SkvallerRegistryDown", registry="r"}', value: 1}
          - {labels: '{alertname="SkvallerRegistryRateLimited", registry="hub"}', value: 1}

  - interval: 1m
    name: many faults at once fire their alerts
    input_series:
      - series: skvaller_build_info{instance="a"}
        values: 1x90
      - series: skvaller_blamed_deliveries_total{instance="a"}
        values: 0x70 1x20
      - series: skvaller_gossip_audit_mismatches_total{instance="a"}
        values: 0x70 1x20
      - series: skvaller_requests_total{instance="a", face="client", source="peer", status="2xx"}
        values: 0+80x90
      - series: skvaller_requests_total{instance="a", face="client", source="aside", status="5xx"}
        values: 0+20x90
      - series: skvaller_store_answers{instance="a"}
        values: 0x90
      - series: skvaller_event_loop_lag_seconds_bucket{instance="a", le="0.5"}
        values: 0+200x90
      - series: skvaller_event_loop_lag_seconds_bucket{instance="a", le="1"}
        values: 0+240x90
      - series: skvaller_event_loop_lag_seconds_bucket{instance="a", le="+Inf"}
        values: 0+240x90
      - series: process_start_time_seconds{instance="a"}
        values: 1000x50 1100x5 1200x5 1300x5 1400x25
      - series: skvaller_gossip_conflicts_total{instance="a"}
        values: 0x75 1x15
      - series: skvaller_gossip_lag_seconds{instance="a"}
        values: 0+60x90
      - series: skvaller_gossip_refused_keys_total{instance="a"}
        values: 0x70 5x20
      - series: skvaller_refused_requests_total{instance="a", face="peer", reason="no_mac"}
        values: 0+10x90
      - series: skvaller_uploads{instance="a"}
        values: 64x90
      - series: skvaller_upload_slots{instance="a"}
        values: 64x90
      - series: skvaller_mirroring{instance="a"}
        values: 0x90
      - series: skvaller_settings_refused{instance="a"}
        values: 0x70 1x20
      - {series: 'skvaller_pushed_space_used_ratio{instance="a"}', values: 0.8x120}
      - series: skvaller_pushed_images_under_replicated{instance="a"}
        values: 1x90
      - series: skvaller_registries_cut_off{instance="a"}
        values: 1x90
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="SkvallerWrongBytes"}', value: 1}
          - {labels: '{alertname="SkvallerIndexRepaired"}', value: 1}
          - {labels: '{alertname="SkvallerStepsAside"}', value: 1}
          - {labels: '{alertname="SkvallerCutOff"}', value: 1}
          - {labels: '{alertname="SkvallerRuntimeSilent"}', value: 1}
          - {labels: '{alertname="SkvallerSwitchedOff"}', value: 1}
          - {labels: '{alertname="SkvallerSettingsRefused"}', value: 1}
          - {labels: '{alertname="SkvallerSlowLoop"}', value: 1}
          - {labels: '{alertname="SkvallerRestarts"}', value: 1}
          - {labels: '{alertname="SkvallerNameTaken"}', value: 1}
          - {labels: '{alertname="SkvallerIndexBehind"}', value: 1}
          - {labels: '{alertname="SkvallerNotAdvertised"}', value: 1}
          - {labels: '{alertname="SkvallerStrangers"}', value: 1}
          - {labels: '{alertname="SkvallerSlotsTaken"}', value: 1}
          - {labels: '{alertname="SkvallerPushedImagesAtRisk"}', value: 1}
          - {labels: '{alertname="SkvallerPushedImagesNearLimit"}', value: 1}
    alert_rule_test:
      - alertname: SkvallerStepsAside
        eval_time: 40m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations:
              summary: 20% of requests on a fall back to the registry.
              description: >-
                No source could serve these requests, so the runtime pulled from the registry itself. The agent's log
                has the reason. Check that the agent can resolve and reach the registry, and whether it needs a proxy
                (HTTPS_PROXY) or a custom CA.

  - name: running images without layers raise one alert, unless they are restored soon
    interval: 1m
    input_series:
      - {series: 'skvaller_unservable_running_images{instance="a"}', values: 3x20 0x19 3x60}
      - {series: 'skvaller_unservable_running_images{instance="b"}', values: 0x40 1x60}
      - {series: 'skvaller_unservable_running_images{instance="c"}', values: 0x100}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[70m])
        eval_time: 70m
        exp_samples: []
      - expr: count(ALERTS{alertname="SkvallerRunningImagesAtRisk", alertstate="firing"})
        eval_time: 75m
        exp_samples: [{labels: '{}', value: 1}]

  - name: a gap in the spare copies raises one alert, which outlasts the replacement of a watcher
    interval: 1m
    input_series:
      - {series: 'skvaller_cover_gaps{instance="a", reason="no_lasting_copy"}', values: 2x10 stale}
      - {series: 'skvaller_cover_gaps{instance="b", reason="no_lasting_copy"}', values: 2x30}
      - {series: 'skvaller_cover_gaps{instance="b", reason="no_space"}', values: 0x10 1x20}
      - {series: 'skvaller_cover_gaps{instance="b", reason="malformed_name"}', values: 1x30}
    alert_rule_test:
      - eval_time: 20m
        alertname: SkvallerSpareCopiesMissing
        exp_alerts:
          - exp_labels: {severity: warning, reason: no_lasting_copy}
            exp_annotations:
              summary: 2 images have no copy on a permanent node.
              description: >-
                A rollback, a CronJob or a new node may lack its image in a registry outage. `skvaller images --at-risk`
                on any node names the images and nodes, with the remedies. See docs/guides/outages.md#run-the-outage-check.

  - name: pushed names run out while there is space
    interval: 1m
    input_series:
      - {series: 'skvaller_pushed_space_used_ratio{instance="a"}', values: 0.1x60}
      - {series: 'skvaller_pushed_images{instance="a"}', values: 1599x30 1600x30}
      - {series: 'skvaller_pushed_images_max{instance="a"}', values: 2000x60}
    promql_expr_test:
      - expr: count(ALERTS{alertname="SkvallerPushedImagesNearLimit"})
        eval_time: 30m
        exp_samples: []
      - expr: count(ALERTS{alertname="SkvallerPushedImagesNearLimit", alertstate="firing"})
        eval_time: 50m
        exp_samples: [{labels: '{}', value: 1}]

  - name: a task that keeps failing raises one alert without a gap, and one that fails once raises none
    interval: 4m
    input_series:
      - {series: 'skvaller_task_failure_time_seconds{instance="a", task="at once"}', values: 0 0 300 600 900 1200 1200 1500 1800 2100 2400 2400 2700 3000 3300}
      - {series: 'skvaller_task_failure_time_seconds{instance="a", task="after a wait"}', values: 0x3 960x3 1920x3 2880x3}
      - {series: 'skvaller_task_failure_time_seconds{instance="b", task="after a wait"}', values: 0x3 960x3 1920x3 2880x3}
      - {series: 'skvaller_task_failure_time_seconds{instance="a", task="once"}', values: 0x15}
    promql_expr_test:
      - expr: sum by (task) (count_over_time(ALERTS{alertname="SkvallerTaskFails", alertstate="firing"}[1h]))
        eval_time: 59m
        exp_samples: [{labels: '{task="at once"}', value: 35}, {labels: '{task="after a wait"}', value: 35}]

  - name: the alert on invalid settings lasts exactly as long as the file is invalid
    interval: 1m
    input_series:
      - {series: 'skvaller_settings_refused{instance="corrected soon"}', values: 0x9 1x2 0x110}
      - {series: 'skvaller_settings_refused{instance="corrected late"}', values: 0x9 1x99 0x10}
    promql_expr_test:
      - expr: sum by (instance) (count_over_time(ALERTS{alertname="SkvallerSettingsRefused", alertstate="firing"}[2h]))
        eval_time: 2h
        exp_samples: [{labels: '{instance="corrected soon"}', value: 3}, {labels: '{instance="corrected late"}', value: 100}]

  - name: an unreachable peer raises an alert, but not agents that take turns to fail a probe in a long rolling update
    interval: 2m
    input_series:
      - {series: 'skvaller_peers_unreachable{cluster="closed", instance="a"}', values: 0 1x10}
      - {series: 'skvaller_peers_unreachable{cluster="updating", instance="a"}', values: 1 0 1 0 1 0 1 0 1 0 1}
      - {series: 'skvaller_peers_unreachable{cluster="updating", instance="b"}', values: 0 1 0 1 0 1 0 1 0 1 0}
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="SkvallerPeersUnreachable", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{cluster="closed"}', value: 1}]
