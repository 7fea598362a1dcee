groups:
- name: postroad
  rules:
  - alert: PostroadCertificateEnds
    # A value of 0 means that the certificate was removed.
    expr: >-
      postroad_certificate_expiry_timestamp_seconds - time() < 7 * 24 * 3600
      and postroad_certificate_expiry_timestamp_seconds > 0
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: An SMTP listener's TLS certificate on {{ $labels.pod }} expires within a week
      description: >-
        Clients will reject the certificate once it expires. Renew it in the Secret that the EdgePool's listener references; nodes load it
        within seconds after the kubelet updates the volume. If you use `tls.issuerRef`, `kubectl describe certificates` shows why
        cert-manager has not renewed it.
  - alert: PostroadConfigurationRejected
    # This rule and the next use the gauges' older names, which every release exports.
    expr: max by (namespace, pod) (postroad_config_rejected_count) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.pod }} rejected part of the configuration"
      description: >-
        The node keeps using the previous version of each rejected configuration document. `postroad config status` lists the documents
        and the cause. Usually the node's image is older than the operator's; if so, upgrade the node.
  - alert: PostroadBlockListed
    expr: max by (namespace, postroad_dev_cluster, list, subject) (postroad_block_listed) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.subject }} is on the DNS block list {{ $labels.list }}"
      description: >-
        Receivers that use the list may reject the relay's mail. The RelayCluster's condition `NotBlockListed` has the list's explanation.
        Stop the mail that caused the listing, then ask the list for removal.
  - alert: PostroadBlockListUnusable
    expr: min by (namespace, postroad_dev_cluster, list) (postroad_block_list_unusable) > 0
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: The relay cannot be checked against the DNS block list {{ $labels.list }}
      description: >-
        The list does not answer or fails its test lookups, so a listing would go unnoticed. A queue node's log has the reason. Check the
        zone name, and that the list accepts queries from your DNS servers.
  - alert: PostroadSourceAddressDown
    # A node that lacks an address is normal if the address belongs to another node's server.
    expr: min by (namespace, postroad_dev_cluster, source) (postroad_source_address_down) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: No delivery node can send from {{ $labels.source }}
      description: >-
        The nodes cannot bind to the address or use its gateway. Mail leaves from the pool's other addresses, or waits if there are none.
        `postroad why DOMAIN` and the delivery nodes' logs show the cause.
  - alert: PostroadSigningKeyUnusable
    expr: max by (namespace, pod) (postroad_signing_keys_unusable_count) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.pod }} has a DKIM key that it cannot use"
      description: The pod's log shows the key and the cause. Mail is sent without this signature, or is deferred if `onMissingKey` is `Defer`.
  - alert: PostroadBodiesDamaged
    # A new pod may find damage before its first scrape, which increase() alone would miss.
    expr: >-
      increase(postroad_bodies_damaged_total[1h]) > 0
      or (postroad_bodies_damaged_total > 0 unless last_over_time(postroad_bodies_damaged_total[1d] offset 1h))
    labels: {severity: warning}
    annotations:
      summary: Corrupt message bodies were found on the disk of {{ $labels.pod }}
      description: Corrupt bodies are restored from other replicas. Check the disk, and replace it before a second replica is also corrupted.
  - alert: PostroadGroupHasNoLeader
    # A leader's series disappears with its pod, so the rule looks back one day for groups. A relay with no pods counts as uninstalled.
    expr: >-
      max by (namespace, postroad_dev_cluster, group) (last_over_time(postroad_group_leader[1d]))
      unless max by (namespace, postroad_dev_cluster, group) (postroad_group_leader) == 1
      and on (namespace, postroad_dev_cluster) up
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: Raft group {{ $labels.group }} of the queue has no leader
      description: >-
        This Raft group cannot accept or deliver mail. A majority of its replicas must be running and able to reach each other.
        `kubectl get queuepools` and `postroad queue groups` show which replicas are unavailable.
  - alert: PostroadQueueDown
    expr: >-
      count by (namespace, postroad_dev_cluster) (up{postroad_dev_cluster!=""})
      unless max by (namespace, postroad_dev_cluster) (postroad_group_leader) == 1
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: The queue in namespace {{ $labels.namespace }} is down (no Raft group has a leader)
      description: >-
        No mail is accepted or delivered. `kubectl describe queuepool` shows why the queue pods are not running or cannot reach each other.
  - alert: PostroadDiskAlmostFull
    expr: postroad_disk_used_bytes > 0.8 * postroad_disk_limit_bytes
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: The queue disk of {{ $labels.pod }} is almost full
      description: >-
        When the disk limit is reached, new mail is deferred with 452. `postroad queue summary` shows which destinations have mail waiting.
        To add space, increase `storage.size` or `storage.maxSize` in the QueuePool, or add queue nodes.
  - alert: PostroadNodeCertificateEnds
    # The 7-day threshold assumes 30-day certificates. templates/monitoring.yaml scales it to internalTLS.leafDays.
    expr: postroad_node_certificate_expiry_timestamp_seconds{certificate="node"} - time() < 7 * 24 * 3600
    for: 1h
    labels: {severity: critical}
    annotations:
      summary: The internal (node-to-node) TLS certificate of {{ $labels.pod }} is overdue for renewal
      description: >-
        The operator should have renewed the certificate after two thirds of its lifetime; check the operator's log. Once the certificate
        expires, the node cannot communicate with other nodes. The chart scales the alert threshold to `internalTLS.leafDays`.
  - alert: PostroadSenderOverThreshold
    expr: >-
      max by (namespace, postroad_dev_cluster, tenant, kind, sender) (postroad_sender_over_threshold) == 1
      or max by (namespace, postroad_dev_cluster, tenant, kind, sender) (postroad_sender_held) == 1
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: The {{ $labels.kind }} {{ $labels.sender }} of {{ $labels.tenant }} has too many bounces or complaints
      description: >-
        Mailbox providers may block the relay's addresses. `postroad reputation list` shows the rates, and whether the sender's new mail is
        held. Fix the application, then end a hold with `postroad reputation release` or `postroad reputation drop`.
  - alert: PostroadSpoolStuck
    # The relay normally takes a message within a second, and gives up on refused mail after an hour.
    expr: postroad_spool_oldest_message_age_seconds > 300
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Mail from sendmail is stuck in the spool directory of {{ $labels.instance }}
      description: >-
        The relay refuses or defers the mail, or cannot read it. `postroad why` and `mailq` on that machine show the reason, and when the relay
        gives up. Refused mail is sent as soon as the configuration accepts it.
