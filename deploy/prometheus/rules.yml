groups:
  - name: fedgen
    rules:
      - record: fedgen:rejected_share:rate5m
        expr: >
          sum by (run) (rate(fedgen_client_updates_total{outcome="rejected"}[5m]))
          / (sum by (run) (rate(fedgen_client_updates_total[5m])) > 0)
      # A Pushgateway keeps the last metrics of a killed run, with the time of the push.
      - record: fedgen:playing
        expr: fedgen_running == 1 unless on (run) time() - push_time_seconds > 300

  - name: fedgen alerts
    rules:
      - alert: FedgenRunDied
        # Its last sign of life said that it runs, with rounds left, or that it has failed. It may resume on another instance.
        expr: >
          (
            last_over_time((max by (run) (fedgen_running))[1h:5s]) == 1
              unless on (run) last_over_time(fedgen_last_round[1h]) + 1 >= last_over_time(fedgen_rounds_planned[1h])
            or last_over_time((max by (run) (fedgen_failed))[1h:5s]) == 1
          ) unless on (run) fedgen:playing
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.run }} has failed, or has died without finishing"
          description: "Look at result.json and the job's log. `fedgen resume` continues from the last checkpoint."
      - alert: FedgenRunStalled
        expr: time() - fedgen_last_round_timestamp_seconds > 900 and on (run) fedgen:playing
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.run }} has played no round for 15 minutes"
          description: "Look at events.jsonl in its run folder, and at the workers of the cluster."
      - alert: FedgenManyRejected
        expr: fedgen:rejected_share:rate5m > 0.5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.run }} rejects more than half of the updates"
          description: "fedgen_rejections_total has the reasons."
      - alert: FedgenWorkersLost
        # With `runtime.workers = "auto"` the wanted number falls when a node is lost, so compare with the earlier one.
        expr: fedgen_workers < max_over_time(fedgen_workers_wanted[15m]) and on (run) fedgen:playing
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.run }} has {{ $value }} workers, fewer than it had or asks for"
          description: "The run goes on, more slowly. `ray status` shows whether the cluster has free CPUs."
      - alert: FedgenNotFinite
        expr: increase(fedgen_events_total{event="not_finite"}[5m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.run }} has a loss or metric that is not finite"
          description: "Lower the learning rate, clip gradients, or use a robust aggregation rule."
