# promtool test rules deploy/prometheus/rules_test.yml
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - { series: 'fedgen_running{run="a"}', values: "1x60" }
      - { series: 'fedgen_last_round_timestamp_seconds{run="a"}', values: "0 60 120 120x57" }
      - { series: 'fedgen_running{run="ended"}', values: "1 1 0x58" }
      - { series: 'fedgen_last_round_timestamp_seconds{run="ended"}', values: "0 60x59" }
      - { series: 'fedgen_running{run="killed"}', values: "1x60" }
      - { series: 'fedgen_last_round_timestamp_seconds{run="killed"}', values: "0 60 120 120x57" }
      - { series: 'push_time_seconds{run="killed"}', values: "0 60 120 120x57" }
      - { series: 'fedgen_workers{run="killed"}', values: "1x60" }
      - { series: 'fedgen_workers_wanted{run="killed"}', values: "2x60" }
      - { series: 'fedgen_running{run="pushes"}', values: "1x60" }
      - { series: 'fedgen_last_round_timestamp_seconds{run="pushes"}', values: "0 60 120 120x57" }
      - { series: 'push_time_seconds{run="pushes"}', values: "0+60x60" }
    alert_rule_test:
      - { eval_time: 10m, alertname: FedgenRunStalled }
      - eval_time: 20m
        alertname: FedgenRunStalled
        exp_alerts:
          - exp_labels: { run: a, severity: warning }
            exp_annotations:
              summary: "a has played no round for 15 minutes"
              description: "Look at events.jsonl in its run folder, and at the workers of the cluster."
          - exp_labels: { run: pushes, severity: warning }
            exp_annotations:
              summary: "pushes has played no round for 15 minutes"
              description: "Look at events.jsonl in its run folder, and at the workers of the cluster."
      - { eval_time: 20m, alertname: FedgenWorkersLost }
  - interval: 1m
    input_series:
      - { series: 'fedgen_client_updates_total{run="a", outcome="admitted"}', values: "0+4x30" }
      - { series: 'fedgen_client_updates_total{run="a", outcome="rejected"}', values: "0+6x30" }
      - { series: 'fedgen_client_updates_total{run="b", outcome="admitted"}', values: "0+9x30" }
      - { series: 'fedgen_client_updates_total{run="b", outcome="rejected"}', values: "0+3x30" }
    promql_expr_test:
      - expr: fedgen:rejected_share:rate5m
        eval_time: 10m
        exp_samples:
          - { labels: 'fedgen:rejected_share:rate5m{run="a"}', value: 0.6 }
          - { labels: 'fedgen:rejected_share:rate5m{run="b"}', value: 0.25 }
    alert_rule_test:
      - eval_time: 15m
        alertname: FedgenManyRejected
        exp_alerts:
          - exp_labels: { run: a, severity: warning }
            exp_annotations:
              summary: "a rejects more than half of the updates"
              description: "fedgen_rejections_total has the reasons."
  - interval: 1m
    input_series:
      - { series: 'fedgen_workers{run="a"}', values: "4 3x20" }
      - { series: 'fedgen_workers_wanted{run="a"}', values: "4x20" }
      - { series: 'fedgen_running{run="a"}', values: "1x20" }
      - { series: 'fedgen_workers{run="auto"}', values: "0 4x7 3x12" }
      - { series: 'fedgen_workers_wanted{run="auto"}', values: "0 4x7 3x12" }
      - { series: 'fedgen_running{run="auto"}', values: "1x20" }
      - { series: 'fedgen_workers{run="ended"}', values: "3x20" }
      - { series: 'fedgen_workers_wanted{run="ended"}', values: "4x20" }
      - { series: 'fedgen_running{run="ended"}', values: "0x20" }
      - { series: 'fedgen_events_total{run="a", event="not_finite"}', values: "0x10 1x10" }
    alert_rule_test:
      - { eval_time: 2m, alertname: FedgenWorkersLost }
      - eval_time: 5m
        alertname: FedgenWorkersLost
        exp_alerts:
          - exp_labels: { run: a, severity: warning }
            exp_annotations:
              summary: "a has 3 workers, fewer than it had or asks for"
              description: &slower "The run goes on, more slowly. `ray status` shows whether the cluster has free CPUs."
      - eval_time: 12m
        alertname: FedgenWorkersLost
        exp_alerts:
          - exp_labels: { run: a, severity: warning }
            exp_annotations: { summary: "a has 3 workers, fewer than it had or asks for", description: *slower }
          - exp_labels: { run: auto, severity: warning }
            exp_annotations: { summary: "auto has 3 workers, fewer than it had or asks for", description: *slower }
      - { eval_time: 9m, alertname: FedgenNotFinite }
      - eval_time: 12m
        alertname: FedgenNotFinite
        exp_alerts:
          - exp_labels: { run: a, event: not_finite, severity: critical }
            exp_annotations:
              summary: "a has a loss or metric that is not finite"
              description: "Lower the learning rate, clip gradients, or use a robust aggregation rule."
  - interval: 1m
    input_series:
      - { series: 'fedgen_running{run="killed"}', values: "1x4 stale" }
      - { series: 'fedgen_running{run="pushed"}', values: "1x20" }
      - { series: 'push_time_seconds{run="pushed"}', values: "0 60x19" }
      - { series: 'fedgen_running{run="failed"}', values: "1x4 0 stale" }
      - { series: 'fedgen_failed{run="failed"}', values: "0x4 1 stale" }
      - { series: 'fedgen_running{run="runs"}', values: "1x20" }
      - { series: 'fedgen_running{run="ended"}', values: "1x4 0 stale" }
      - { series: 'fedgen_running{run="resumed", instance="a"}', values: "1 1 stale" }
      - { series: 'fedgen_running{run="resumed", instance="b"}', values: "_x3 1 1 0 stale" }
      - { series: 'fedgen_running{run="complete"}', values: "1x4 stale" }
      - { series: 'fedgen_last_round{run="complete"}', values: "5+1x4 stale" }
      - { series: 'fedgen_rounds_planned{run="complete"}', values: "10x4 stale" }
    alert_rule_test:
      - { eval_time: 5m, alertname: FedgenRunDied }
      - eval_time: 15m
        alertname: FedgenRunDied
        exp_alerts:
          - exp_labels: { run: killed, severity: critical }
            exp_annotations:
              summary: "killed has failed, or has died without finishing"
              description: &resume "Look at result.json and the job's log. `fedgen resume` continues from the last checkpoint."
          - exp_labels: { run: pushed, severity: critical }
            exp_annotations: { summary: "pushed has failed, or has died without finishing", description: *resume }
          - exp_labels: { run: failed, severity: critical }
            exp_annotations: { summary: "failed has failed, or has died without finishing", description: *resume }
