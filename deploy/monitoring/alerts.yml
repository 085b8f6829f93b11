# Prometheus alerting rules. `runbook` is the page of the documentation to read.
# Adapt the lag thresholds to your applications. After a change, run `promtool test rules alerts_test.yml`.
groups:
  - name: raftmq-consumers
    rules:
      - alert: RaftMQConsumerBehind
        expr: max by (cluster, consumer_group, topic) (rocketmq_consumer_lag_latency_milliseconds) / 1000 > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The oldest message that {{ $labels.consumer_group }} has not acknowledged in {{ $labels.topic }} is {{ $value | humanizeDuration }} old"
          runbook: docs/operations/monitoring.md#consumer-lag
      - alert: RaftMQConsumerLagHigh
        expr: sum by (cluster, consumer_group, topic) (rocketmq_consumer_lag_messages) > 100000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.consumer_group }} is {{ $value | humanize }} messages behind in {{ $labels.topic }}"
          runbook: docs/operations/monitoring.md#consumer-lag
      - alert: RaftMQDeadLetters
        expr: sum by (cluster, consumer_group, topic) (increase(rocketmq_send_to_dlq_messages_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Messages of {{ $labels.topic }} have become dead letters of {{ $labels.consumer_group }}"
          runbook: docs/guides/consuming.md#retries-and-dead-letters
      - alert: RaftMQMessagesSkipped
        expr: |
          max by (cluster, group, consumer_group, topic) (raftmq_skipped_messages)
          unless max by (cluster, group, consumer_group, topic) (raftmq_skipped_messages)
            <= max by (cluster, group, consumer_group, topic) (max_over_time(raftmq_skipped_messages[1d] offset 1h))
        labels: {severity: critical}
        annotations:
          summary: "Retention has deleted messages of {{ $labels.topic }} that {{ $labels.consumer_group }} had not consumed"
          runbook: docs/operations/disks.md#retention
      - alert: RaftMQMessagesSkippedByReset
        expr: |
          max by (cluster, group, consumer_group, topic) (raftmq_consumer_skipped_messages{reason="reset"})
          unless max by (cluster, group, consumer_group, topic) (raftmq_consumer_skipped_messages{reason="reset"})
            <= max by (cluster, group, consumer_group, topic) (max_over_time(raftmq_consumer_skipped_messages{reason="reset"}[1d] offset 1h))
        labels: {severity: warning}
        annotations:
          summary: "A reset or a seek has moved {{ $labels.consumer_group }} past messages of {{ $labels.topic }}"
          runbook: docs/guides/subscriptions.md#skipped-messages
      - alert: RaftMQMessagesSkippedAfterRestore
        expr: |
          max by (cluster, group, consumer_group, topic) (raftmq_consumer_skipped_messages{reason="restore"})
          unless max by (cluster, group, consumer_group, topic) (raftmq_consumer_skipped_messages{reason="restore"})
            <= max by (cluster, group, consumer_group, topic) (max_over_time(raftmq_consumer_skipped_messages{reason="restore"}[1d] offset 1h))
        labels: {severity: critical}
        annotations:
          summary: "A consumer of {{ $labels.consumer_group }} kept its position after a restore or the topic's recreation and skipped messages of {{ $labels.topic }}"
          runbook: docs/guides/subscriptions.md#skipped-messages
      - alert: RaftMQContradictingFilters
        expr: max by (cluster, consumer_group, topic) (raftmq_contradicting_filters) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The members of {{ $labels.consumer_group }} use different filters for {{ $labels.topic }}"
          runbook: docs/guides/consuming.md#filters
      - alert: RaftMQTransactionsExpired
        expr: |
          max by (cluster, group) (raftmq_given_up_transactions)
            > max by (cluster, group) (raftmq_given_up_transactions offset 1h)
        labels: {severity: warning}
        annotations:
          summary: "Transactions in {{ $labels.group }} have expired without an outcome"
          runbook: docs/guides/transactions.md#expired-transactions
      - alert: RaftMQDelayedMessagesLate
        expr: max by (cluster, node_id) (rocketmq_timer_dequeue_latency_milliseconds) / 1000 > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Delayed messages in {{ $labels.node_id }} are {{ $value | humanizeDuration }} late"
          runbook: docs/guides/delay.md

  - name: raftmq-replication
    rules:
      - alert: RaftMQNodeDown
        expr: up{job="raftmq"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          runbook: docs/operations/monitoring.md#set-up-prometheus-and-grafana
      - alert: RaftMQClusterDown
        expr: max by (cluster) (up{job="raftmq"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.cluster }} can be scraped"
          runbook: docs/operations/recovery.md
      - alert: RaftMQNoBrokers
        expr: absent(raftmq_has_quorum)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No broker reports metrics"
          runbook: docs/operations/monitoring.md#set-up-prometheus-and-grafana
      - alert: RaftMQMemberNotServing
        expr: raftmq_health_check_failed{check="serving"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A Raft group does not serve on {{ $labels.instance }}"
          runbook: docs/operations/monitoring.md#health-checks
      - alert: RaftMQClockSkewed
        expr: raftmq_health_check_failed{check="clock"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A member of a broker group that {{ $labels.instance }} leads has a wrong clock; `mqadmin status` names it"
          runbook: docs/operations/clocks.md
      - alert: RaftMQStoreTimeAhead
        expr: raftmq_health_check_failed{check="store_time"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A broker group that {{ $labels.instance }} leads stores messages with a future time, so they do not expire"
          runbook: docs/operations/clocks.md#store-time-is-ahead
      - alert: RaftMQMemberLost
        expr: |
          min by (cluster, group, member_node) (
            raftmq_member_up and on (cluster, instance, group) raftmq_has_quorum == 1
          ) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} cannot reach its member {{ $labels.member_node }}"
          runbook: docs/operations/membership.md#replace-a-host
      - alert: RaftMQNoQuorum
        expr: max by (cluster, group) (raftmq_has_quorum) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.group }} has no quorum and serves no requests"
          runbook: docs/operations/recovery.md
      - alert: RaftMQTooFewVoters
        expr: max by (cluster, group) (raftmq_voters) < 3
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} has {{ $value }} voters and cannot tolerate the loss of one"
          runbook: docs/operations/membership.md#add-a-host
      - alert: RaftMQMemberBehind
        expr: max by (cluster, group, member) (raftmq_member_lag_entries) > 10000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Member {{ $labels.member }} of {{ $labels.group }} is {{ $value | humanize }} log entries behind"
          runbook: docs/operations/disks.md#slow-and-failing-disks
      - alert: RaftMQFrequentElections
        expr: max by (cluster, group) (increase(raftmq_term_changes_total[15m])) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} keeps electing leaders"
          runbook: docs/operations/disks.md#slow-and-failing-disks
      - alert: RaftMQNameServerLost
        expr: max by (cluster) (raftmq_name_unreachable_peers) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A name server is unreachable for the others"
          runbook: docs/operations/membership.md#replace-a-host
      - alert: RaftMQNameServersNoQuorum
        expr: max by (cluster) (raftmq_name_has_quorum) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The name servers have no quorum, so routes and users cannot change"
          runbook: docs/operations/recovery.md
      - alert: RaftMQBrokerGroupLost
        expr: max by (cluster) (raftmq_name_broker_groups_lost and raftmq_name_leads == 1) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A broker group has stopped reporting to the name servers"
          runbook: docs/operations/recovery.md
      - alert: RaftMQNameServersUnreachable
        expr: raftmq_name_servers_unreachable == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach any name server"
          runbook: docs/operations/monitoring.md#conditions
      - alert: RaftMQRegistrationRejected
        expr: max by (cluster, group) (raftmq_registration_rejected) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The name servers reject the routes of {{ $labels.group }}"
          runbook: docs/operations/monitoring.md#conditions

  - name: raftmq-nodes
    rules:
      - alert: RaftMQDiskFilling
        expr: raftmq_disk_used_percent >= raftmq_disk_refuse_percent - 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is {{ $value }}% full"
          runbook: docs/operations/disks.md#retention
      - alert: RaftMQDiskFull
        # Earlier releases export no health checks.
        expr: raftmq_health_check_failed{check="disk"} == 1 or on (instance) raftmq_disk_used_percent >= raftmq_disk_refuse_percent
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects writes because its disk is full"
          runbook: docs/operations/disks.md#full-disks
      - alert: RaftMQCleaningBlocked
        expr: raftmq_health_check_failed{check="cleaning"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot free a nearly full disk; mqadmin status names the topic and consumer group"
          runbook: docs/operations/disks.md#a-nearly-full-disk
      - alert: RaftMQOrderedConsumersStalled
        expr: raftmq_health_check_failed{check="ordered_consumers"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} holds back messages from an ordered consumer group; mqadmin status has the cause and the remedy"
          runbook: docs/guides/fifo.md#after-message-groups-have-moved
      - alert: RaftMQMigrationStalled
        expr: max by (cluster, check) (raftmq_health_check_failed{check="migration"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A migration from RocketMQ has stopped deliveries in {{ $labels.cluster }}; mqadmin status has the topic and the remedy"
          runbook: docs/migrating-from-rocketmq.md#interruptions
      - alert: RaftMQTaskFailing
        expr: raftmq_health_check_failed{check="tasks"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A background task of {{ $labels.instance }} keeps failing; mqadmin status has the error"
          runbook: docs/operations/monitoring.md#health-checks
      - alert: RaftMQAuxiliaryTaskFailing
        expr: raftmq_health_check_failed{check="auxiliary_tasks"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "An auxiliary task of {{ $labels.instance }} keeps failing; mqadmin status has the error"
          runbook: docs/operations/monitoring.md#health-checks
      - alert: RaftMQDiskFullOnWitness
        expr: raftmq_health_check_failed{check="witness_disk"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A witness on {{ $labels.instance }} has no space to cover for a data member"
          runbook: docs/operations/pairs.md
      - alert: RaftMQDiskSlow
        expr: histogram_quantile(0.99, sum by (cluster, instance, le) (rate(raftmq_log_sync_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The 99th percentile of log syncs on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          runbook: docs/operations/disks.md#slow-and-failing-disks
      - alert: RaftMQFileDescriptorsLow
        expr: raftmq_open_files / raftmq_open_files_max > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors"
          runbook: docs/operations/sizing.md#sizing
      - alert: RaftMQConnectionLimit
        expr: raftmq_health_check_failed{check="connections"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has reached a connection limit"
          runbook: docs/operations/sizing.md#sizing
      - alert: RaftMQLimitReached
        expr: increase(raftmq_limit_reached_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has reached the limit {{ $labels.limit }}; mqadmin status has the remedy"
          runbook: docs/operations/sizing.md#limits
      - alert: RaftMQPlaintextClients
        expr: increase(raftmq_plaintext_rejections_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps rejecting clients that do not use TLS"
          runbook: docs/operations/troubleshooting.md
      - alert: RaftMQCertificateInvalid
        expr: raftmq_health_check_failed{check="certificate"} == 1
        labels: {severity: critical}
        annotations:
          summary: "A certificate of {{ $labels.instance }} has expired or is not valid yet"
          runbook: docs/operations/security.md#renewal
      - alert: RaftMQCertificateLacksHost
        expr: raftmq_health_check_failed{check="certificate_names"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} does not cover a host that it advertises"
          runbook: docs/operations/monitoring.md#health-checks
      - alert: RaftMQCertificateExpiring
        expr: raftmq_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.section }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          runbook: docs/operations/security.md#renewal
      - alert: RaftMQCertificateReloadFailed
        expr: raftmq_tls_reload_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot load its new {{ $labels.section }} certificate"
          runbook: docs/operations/security.md#renewal
      - alert: RaftMQAccessRulesStale
        expr: raftmq_acl_age_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not refreshed its users and rules for {{ $value | humanizeDuration }}"
          runbook: docs/operations/access-control.md#revocation-and-outages
