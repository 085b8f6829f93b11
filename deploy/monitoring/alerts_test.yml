# Unit tests of alerts.yml: promtool test rules alerts_test.yml
rule_files:
  - alerts.yml

tests:
  - name: lag is summed over broker groups, its age is not, and both survive a leader change
    interval: 1m
    input_series:
      - series: rocketmq_consumer_lag_messages{cluster="c", instance="b1", node_id="a", consumer_group="g", topic="t"}
        values: 60000x5 stale
      - series: rocketmq_consumer_lag_messages{cluster="c", instance="b2", node_id="a", consumer_group="g", topic="t"}
        values: _x6 60000x10
      - series: rocketmq_consumer_lag_messages{cluster="c", instance="b2", node_id="b", consumer_group="g", topic="t"}
        values: 60000x15
      - series: rocketmq_consumer_lag_latency_milliseconds{cluster="c", node_id="a", consumer_group="g", topic="t"}
        values: 0+60000x15
      - series: rocketmq_consumer_lag_latency_milliseconds{cluster="c", node_id="b", consumer_group="g", topic="t"}
        values: 0+60000x15
    alert_rule_test:
      - {eval_time: 10m, alertname: RaftMQConsumerBehind, exp_alerts: []}
      - eval_time: 11m
        alertname: RaftMQConsumerBehind
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, consumer_group: g, topic: t}
            exp_annotations:
              summary: The oldest message that g has not acknowledged in t is 11m 0s old
              runbook: docs/operations/monitoring.md#consumer-lag
      - eval_time: 10m
        alertname: RaftMQConsumerLagHigh
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, consumer_group: g, topic: t}
            exp_annotations:
              summary: g is 120k messages behind in t
              runbook: docs/operations/monitoring.md#consumer-lag

  - name: a partition names the isolated member only, and the group keeps its quorum
    interval: 1m
    input_series:
      - {series: 'raftmq_has_quorum{cluster="c", instance="b1", group="a"}', values: 1x5}
      - {series: 'raftmq_has_quorum{cluster="c", instance="b3", group="a"}', values: 1 0x4}
      - {series: 'raftmq_member_up{cluster="c", instance="b1", group="a", member_node="b3"}', values: 1 0x4}
      - {series: 'raftmq_member_up{cluster="c", instance="b3", group="a", member_node="b3"}', values: 1x5}
      - {series: 'raftmq_member_up{cluster="c", instance="b3", group="a", member_node="b1"}', values: 1 0x4}
    alert_rule_test:
      - {eval_time: 3m, alertname: RaftMQNoQuorum, exp_alerts: []}
      - eval_time: 3m
        alertname: RaftMQMemberLost
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, group: a, member_node: b3}
            exp_annotations:
              summary: a cannot reach its member b3
              runbook: docs/operations/membership.md#replace-a-host

  - name: one cluster's quorum does not hide another's loss
    interval: 1m
    input_series:
      - {series: 'raftmq_has_quorum{cluster="c", instance="b1", group="a"}', values: 0x5}
      - {series: 'raftmq_has_quorum{cluster="d", instance="b4", group="a"}', values: 1x5}
    alert_rule_test:
      - eval_time: 2m
        alertname: RaftMQNoQuorum
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, group: a}
            exp_annotations:
              summary: a has no quorum and serves no requests
              runbook: docs/operations/recovery.md

  - name: the first dead letter and the first skipped message alert, and the alerts end
    interval: 1m
    input_series:
      - series: rocketmq_send_to_dlq_messages_total{cluster="c", consumer_group="g", topic="t"}
        values: 0x5 1x90
      - series: raftmq_skipped_messages{cluster="c", group="a", consumer_group="g", topic="t"}
        values: _x5 7x90
      - series: raftmq_consumer_skipped_messages{cluster="c", group="a", consumer_group="g", topic="t", reason="reset"}
        values: _x5 7x90
      - series: raftmq_consumer_skipped_messages{cluster="c", group="a", consumer_group="g", topic="t", reason="restore"}
        values: _x5 7x90
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname=~"RaftMQDeadLetters|RaftMQMessagesSkipped.*"})
        eval_time: 8m
        exp_samples: [{labels: "{}", value: 4}]
      - {expr: 'ALERTS{alertname!="RaftMQNoBrokers"}', eval_time: 80m, exp_samples: []}

  - name: the disk alerts follow the configured limit
    interval: 1m
    input_series:
      - {series: 'raftmq_disk_used_percent{instance="b1"}', values: 72x15}
      - {series: 'raftmq_disk_refuse_percent{instance="b1"}', values: 80x15}
      - {series: 'raftmq_disk_used_percent{instance="b2"}', values: 72x15}
      - {series: 'raftmq_disk_refuse_percent{instance="b2"}', values: 90x15}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing", alertname=~"RaftMQDisk.*"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="RaftMQDiskFilling", instance="b1"}', value: 1}]

  - name: a cluster that is down or has no targets raises a critical alert
    interval: 1m
    input_series:
      - {series: 'up{job="raftmq", cluster="c", instance="b1"}', values: 0x4 stale}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 1m
        exp_samples: [{labels: '{alertname="RaftMQClusterDown"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="RaftMQNoBrokers"}', value: 1}]

  - name: failed health checks and plaintext clients alert
    interval: 1m
    input_series:
      - {series: 'raftmq_has_quorum{instance="b1"}', values: 1x15}
      - {series: 'raftmq_health_check_failed{instance="b1", check="disk"}', values: 0x15}
      - {series: 'raftmq_plaintext_rejections_total{instance="n1"}', values: 0+1x15}
      - {series: 'raftmq_health_check_failed{instance="n1", check="serving"}', values: 1x15}
      - {series: 'raftmq_health_check_failed{instance="b1", check="clock"}', values: 1x15}
      - {series: 'raftmq_health_check_failed{instance="b1", check="store_time"}', values: 1x15}
      - {series: 'raftmq_health_check_failed{instance="n1", check="disk"}', values: 1x15}
      - {series: 'raftmq_disk_used_percent{instance="old"}', values: 90x15}
      - {series: 'raftmq_disk_refuse_percent{instance="old"}', values: 90x15}
      - {series: 'raftmq_health_check_failed{instance="b1", check="cleaning"}', values: 1x15}
      - {series: 'raftmq_health_check_failed{instance="b1", check="ordered_consumers"}', values: 1x15}
      - {series: 'raftmq_health_check_failed{instance="b1", check="migration"}', values: 1x15}
      - {series: 'raftmq_health_check_failed{instance="b2", check="migration"}', values: 1x15}
      - {series: 'raftmq_health_check_failed{instance="b1", check="tasks"}', values: 1x15}
      - {series: 'raftmq_health_check_failed{instance="b1", check="auxiliary_tasks"}', values: 1x15}
      - {series: 'raftmq_health_check_failed{instance="n1", check="witness_disk"}', values: 1x15}
      - {series: 'raftmq_health_check_failed{instance="n1", check="connections"}', values: 1x15}
      - {series: 'raftmq_limit_reached_total{instance="b1", limit="quota"}', values: 0+1x15}
      - {series: 'raftmq_limit_reached_total{instance="b1", limit="clients"}', values: 7x15}
      - {series: 'raftmq_health_check_failed{instance="n1", check="certificate"}', values: 1x15}
      - {series: 'raftmq_health_check_failed{instance="n1", check="certificate_names"}', values: 1x15}
    promql_expr_test:
      - expr: count by (alertname, check) (ALERTS{alertstate="firing"})
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="RaftMQPlaintextClients"}', value: 1}
          - {labels: '{alertname="RaftMQLimitReached"}', value: 1}
          - {labels: '{alertname="RaftMQMemberNotServing", check="serving"}', value: 1}
          - {labels: '{alertname="RaftMQClockSkewed", check="clock"}', value: 1}
          - {labels: '{alertname="RaftMQStoreTimeAhead", check="store_time"}', value: 1}
          - {labels: '{alertname="RaftMQDiskFull", check="disk"}', value: 1}
          - {labels: '{alertname="RaftMQDiskFilling"}', value: 1}
          - {labels: '{alertname="RaftMQDiskFull"}', value: 1}
          - {labels: '{alertname="RaftMQCleaningBlocked", check="cleaning"}', value: 1}
          - {labels: '{alertname="RaftMQOrderedConsumersStalled", check="ordered_consumers"}', value: 1}
          - {labels: '{alertname="RaftMQMigrationStalled", check="migration"}', value: 1}
          - {labels: '{alertname="RaftMQTaskFailing", check="tasks"}', value: 1}
          - {labels: '{alertname="RaftMQAuxiliaryTaskFailing", check="auxiliary_tasks"}', value: 1}
          - {labels: '{alertname="RaftMQDiskFullOnWitness", check="witness_disk"}', value: 1}
          - {labels: '{alertname="RaftMQConnectionLimit", check="connections"}', value: 1}
          - {labels: '{alertname="RaftMQCertificateInvalid", check="certificate"}', value: 1}
          - {labels: '{alertname="RaftMQCertificateLacksHost", check="certificate_names"}', value: 1}
