# Alerts for Prometheus: name this file among its rule_files. A service that is not there at all has no
# metrics: see to that with an alert on `up`.
groups:
  - name: persistence
    rules:
      - alert: PersistenceNotReady
        expr: persistence_ready == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} of group {{ $labels.group }} does not serve all of its partitions"
          description: "Its readiness endpoint and its log say why: a recovery that waits, a partition that is refused, or a broker that is away."

      - alert: PersistenceFallsBehind
        expr: sum by (group) (persistence_input_lag_offsets) > 300 * sum by (group) (rate(persistence_flow_call_duration_seconds_count[5m]))
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "group {{ $labels.group }} needs more than five minutes for the events that wait"
          description: "Add members up to the number of partitions, or find out what its folds wait for."

      - alert: PersistenceInputHeldUp
        expr: min_over_time(persistence_input_open_offsets[10m]) > max_over_time(persistence_input_open_offsets[10m] offset 10m)
        labels: {severity: critical}
        annotations:
          summary: "nobody can read partition {{ $labels.partition }} of {{ $labels.topic }} to its end"
          description: "Somebody who writes to it has left a transaction open: `fencectl transactions --snapshots {{ $labels.topic }}` says who, for any topic."

      - alert: PersistenceHandlerStuck
        expr: increase(persistence_handlers_stuck_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "a handler of {{ $labels.instance }} in group {{ $labels.group }} is stuck"
          description: "The log says which, and what it does. A dump of the goroutines shows where it is."

      - alert: PersistenceLosesPartitions
        expr: increase(persistence_partitions_given_up_total{reason=~"lost|fenced"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of group {{ $labels.group }} lost partitions that nobody had asked it for"
          description: "It was paused, short of processor time, or cut off from the brokers for longer than the session timeout. The next owner resumes from the last commit."

      - alert: PersistenceDeadLetters
        expr: sum by (group, cause) (increase(persistence_flow_dead_letters_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "group {{ $labels.group }} goes on without events, for the cause {{ $labels.cause }}"
          description: "They are in its topic of dead letters, each with its reason: `fencectl redrive --topic TOPIC --dry-run` lists them."
