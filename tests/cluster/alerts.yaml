# promtool test rules tests/cluster/alerts.yaml
# Each alert must fire for the series called "bad" and for no other.
rule_files: [../../charts/postroad/rules.yaml, ../../charts/postroad-cluster/rules.yaml]
tests:
- interval: 1m
  input_series:
  - {series: 'postroad_block_listed{namespace="bad",list="l"}', values: 1x120}
  - {series: 'postroad_block_listed{namespace="good",list="l"}', values: 1x30 0x90}
  promql_expr_test:
  - expr: count by (namespace) (ALERTS{alertname="PostroadBlockListed", alertstate="firing"})
    eval_time: 2h
    exp_samples: [{labels: '{namespace="bad"}', value: 1}]
- interval: 1m
  input_series:
  - {series: 'postroad_source_address_down{namespace="bad",source="s",pod="p"}', values: 1x120}
  - {series: 'postroad_source_address_down{namespace="good",source="s",pod="p"}', values: 1x120}
  - {series: 'postroad_source_address_down{namespace="good",source="s",pod="q"}', values: 0x120}
  promql_expr_test:
  - expr: count by (namespace) (ALERTS{alertname="PostroadSourceAddressDown", alertstate="firing"})
    eval_time: 2h
    exp_samples: [{labels: '{namespace="bad"}', value: 1}]
- interval: 1m
  input_series:
  - {series: 'postroad_block_list_unusable{namespace="bad",list="l"}', values: 1x120}
  - {series: 'postroad_block_list_unusable{namespace="good",list="l"}', values: 1x30 0x90}
  promql_expr_test:
  - expr: count by (namespace) (ALERTS{alertname="PostroadBlockListUnusable", alertstate="firing"})
    eval_time: 2h
    exp_samples: [{labels: '{namespace="bad"}', value: 1}]
- interval: 1m
  input_series:
  - {series: 'postroad_certificate_expiry_timestamp_seconds{namespace="bad"}', values: 86400x120}
  - {series: 'postroad_certificate_expiry_timestamp_seconds{namespace="good"}', values: 2592000x120}
  - {series: 'postroad_certificate_expiry_timestamp_seconds{namespace="removed"}', values: 0x120}
  promql_expr_test:
  - expr: count by (namespace) (ALERTS{alertname="PostroadCertificateEnds", alertstate="firing"})
    eval_time: 2h
    exp_samples: [{labels: '{namespace="bad"}', value: 1}]
- interval: 1m
  input_series:
  - {series: 'postroad_config_rejected_count{namespace="bad",pod="p"}', values: 1x120}
  - {series: 'postroad_config_rejected_count{namespace="good",pod="p"}', values: 0x120}
  promql_expr_test:
  - expr: count by (namespace) (ALERTS{alertname="PostroadConfigurationRejected", alertstate="firing"})
    eval_time: 2h
    exp_samples: [{labels: '{namespace="bad"}', value: 1}]
- interval: 1m
  input_series:
  - {series: 'postroad_signing_keys_unusable_count{namespace="bad",pod="p"}', values: 1x120}
  - {series: 'postroad_signing_keys_unusable_count{namespace="good",pod="p"}', values: 0x120}
  promql_expr_test:
  - expr: count by (namespace) (ALERTS{alertname="PostroadSigningKeyUnusable", alertstate="firing"})
    eval_time: 2h
    exp_samples: [{labels: '{namespace="bad"}', value: 1}]
- interval: 1m
  input_series:
  - {series: 'postroad_bodies_damaged_total{namespace="bad"}', values: _x100 1x20}
  - {series: 'postroad_bodies_damaged_total{namespace="good"}', values: 1x120}
  promql_expr_test:
  - expr: count by (namespace) (ALERTS{alertname="PostroadBodiesDamaged", alertstate="firing"})
    eval_time: 2h
    exp_samples: [{labels: '{namespace="bad"}', value: 1}]
- interval: 1m
  input_series:
  - {series: 'postroad_group_leader{namespace="bad",postroad_dev_cluster="a",group="1"}', values: 1x30 stale}
  - {series: 'postroad_group_leader{namespace="good",postroad_dev_cluster="a",group="1"}', values: 1x120}
  - {series: 'up{namespace="bad",postroad_dev_cluster="a"}', values: 1x120}
  - {series: 'up{namespace="good",postroad_dev_cluster="a"}', values: 1x120}
  - {series: 'postroad_group_leader{namespace="uninstalled",postroad_dev_cluster="a",group="1"}', values: 1x30 stale}
  promql_expr_test:
  - expr: count by (namespace) (ALERTS{alertname="PostroadGroupHasNoLeader", alertstate="firing"})
    eval_time: 2h
    exp_samples: [{labels: '{namespace="bad"}', value: 1}]
- interval: 1m
  input_series:
  - {series: 'postroad_group_leader{namespace="good",postroad_dev_cluster="a",group="1"}', values: 1x120}
  - {series: 'up{namespace="bad",postroad_dev_cluster="a"}', values: 0x120}
  - {series: 'up{namespace="good",postroad_dev_cluster="a"}', values: 1x120}
  promql_expr_test:
  - expr: count by (namespace) (ALERTS{alertname="PostroadQueueDown", alertstate="firing"})
    eval_time: 2h
    exp_samples: [{labels: '{namespace="bad"}', value: 1}]
- interval: 1m
  input_series:
  - {series: 'postroad_disk_used_bytes{namespace="bad"}', values: 81x120}
  - {series: 'postroad_disk_used_bytes{namespace="good"}', values: 79x120}
  - {series: 'postroad_disk_limit_bytes{namespace="bad"}', values: 100x120}
  - {series: 'postroad_disk_limit_bytes{namespace="good"}', values: 100x120}
  promql_expr_test:
  - expr: count by (namespace) (ALERTS{alertname="PostroadDiskAlmostFull", alertstate="firing"})
    eval_time: 2h
    exp_samples: [{labels: '{namespace="bad"}', value: 1}]
- interval: 1m
  input_series:
  - {series: 'postroad_node_certificate_expiry_timestamp_seconds{namespace="bad",certificate="node"}', values: 86400x120}
  - {series: 'postroad_node_certificate_expiry_timestamp_seconds{namespace="good",certificate="node"}', values: 864000x120}
  promql_expr_test:
  - expr: count by (namespace) (ALERTS{alertname="PostroadNodeCertificateEnds", alertstate="firing"})
    eval_time: 2h
    exp_samples: [{labels: '{namespace="bad"}', value: 1}]
- interval: 1m
  input_series:
  - {series: 'postroad_operator_dkim_transitions_total{namespace="bad",to="Failed"}', values: _x100 1x20}
  - {series: 'postroad_operator_dkim_transitions_total{namespace="good",to="Failed"}', values: 1x120}
  promql_expr_test:
  - expr: count by (namespace) (ALERTS{alertname="PostroadSigningKeyFailed", alertstate="firing"})
    eval_time: 2h
    exp_samples: [{labels: '{namespace="bad"}', value: 1}]
- interval: 1m
  input_series:
  - {series: 'postroad_operator_ca_ends_soon_timestamp_seconds{namespace="operator",exported_namespace="deleted",cluster="a"}', values: 1x100 NaN+0x20}
  - {series: 'postroad_operator_ca_ends_soon_timestamp_seconds{namespace="operator",exported_namespace="bad",cluster="a"}', values: 1x120}
  - {series: 'postroad_operator_ca_ends_soon_timestamp_seconds{namespace="operator",exported_namespace="good",cluster="a"}', values: 864000x120}
  promql_expr_test:
  - expr: count by (namespace) (ALERTS{alertname="PostroadClusterAuthorityEnds", alertstate="firing"})
    eval_time: 2h
    exp_samples: [{labels: '{namespace="bad"}', value: 1}]
- interval: 1m
  input_series:
  - {series: 'postroad_operator_reconciliations_total{kind="bad",outcome="failed"}', values: 0+0.8x120}
  - {series: 'postroad_operator_reconciliations_total{kind="good",outcome="failed"}', values: 0+0.1x120}
  promql_expr_test:
  - expr: count by (kind) (ALERTS{alertname="PostroadOperatorFails", alertstate="firing"})
    eval_time: 2h
    exp_samples: [{labels: '{kind="bad"}', value: 1}]
- interval: 1m
  input_series:
  - {series: postroad_operator_leader, values: 1x20 0x20 stale}
  promql_expr_test:
  - expr: count(ALERTS{alertname="PostroadOperatorHasNoLeader", alertstate="firing"})
    eval_time: 15m
    exp_samples: []
  - expr: count(ALERTS{alertname="PostroadOperatorHasNoLeader", alertstate="firing"})
    eval_time: 35m
    exp_samples: [{labels: '{}', value: 1}]
  - expr: count(ALERTS{alertname="PostroadOperatorHasNoLeader", alertstate="firing"})
    eval_time: 60m
    exp_samples: [{labels: '{}', value: 1}]
- interval: 1m
  input_series:
  - {series: 'postroad_sender_over_threshold{namespace="bad",sender="over"}', values: 1x120}
  - {series: 'postroad_sender_over_threshold{namespace="bad",sender="held"}', values: 0x120}
  - {series: 'postroad_sender_held{namespace="bad",sender="held"}', values: 1x120}
  - {series: 'postroad_sender_over_threshold{namespace="good"}', values: 0x120}
  - {series: 'postroad_sender_held{namespace="good"}', values: 0x120}
  promql_expr_test:
  - expr: count by (namespace) (ALERTS{alertname="PostroadSenderOverThreshold", alertstate="firing"})
    eval_time: 2h
    exp_samples: [{labels: '{namespace="bad"}', value: 2}]
- interval: 1m
  input_series:
  - {series: 'postroad_spool_oldest_message_age_seconds{namespace="bad"}', values: 0+60x20}
  - {series: 'postroad_spool_oldest_message_age_seconds{namespace="good"}', values: 0+60x8 0x12}
  promql_expr_test:
  - expr: count by (namespace) (ALERTS{alertname="PostroadSpoolStuck", alertstate="firing"})
    eval_time: 15m
    exp_samples: [{labels: '{namespace="bad"}', value: 1}]
