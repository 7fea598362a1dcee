# Written by `cargo run -p gen` from operator/src/rbac.rs.
# Read user-managed resources. The operator never modifies them.
- apiGroups: ["postroad.dev"]
  resources: [relayclusters]
  verbs: [get, list, watch]
# Read user-managed resources. The operator never modifies them.
- apiGroups: ["postroad.dev"]
  resources: [edgepools]
  verbs: [list, watch]
# Read QueuePools, and set a finalizer that blocks deletion while queued mail would be lost.
- apiGroups: ["postroad.dev"]
  resources: [queuepools]
  verbs: [list, watch, patch]
# Read user-managed resources. The operator never modifies them.
- apiGroups: ["postroad.dev"]
  resources: [deliverypools]
  verbs: [list, watch]
# Read user-managed resources. The operator never modifies them.
- apiGroups: ["postroad.dev"]
  resources: [relaydomains]
  verbs: [list, watch]
# Read user-managed resources. The operator never modifies them.
- apiGroups: ["postroad.dev"]
  resources: [eventsinks]
  verbs: [list, watch]
# Read user-managed resources. The operator never modifies them.
- apiGroups: ["postroad.dev"]
  resources: [submissionaccounts]
  verbs: [list, watch]
# Create and delete DKIM keys. Existing keys are never modified.
- apiGroups: ["postroad.dev"]
  resources: [dkimkeys]
  verbs: [get, list, watch, create, delete]
# Update the resource's status.
- apiGroups: ["postroad.dev"]
  resources: [relayclusters/status]
  verbs: [patch]
# Update the resource's status.
- apiGroups: ["postroad.dev"]
  resources: [edgepools/status]
  verbs: [patch]
# Update the resource's status.
- apiGroups: ["postroad.dev"]
  resources: [queuepools/status]
  verbs: [patch]
# Update the resource's status.
- apiGroups: ["postroad.dev"]
  resources: [deliverypools/status]
  verbs: [patch]
# Update the resource's status.
- apiGroups: ["postroad.dev"]
  resources: [relaydomains/status]
  verbs: [patch]
# Update the resource's status.
- apiGroups: ["postroad.dev"]
  resources: [submissionaccounts/status]
  verbs: [patch]
# Update the resource's status.
- apiGroups: ["postroad.dev"]
  resources: [eventsinks/status]
  verbs: [patch]
# Update the resource's status.
- apiGroups: ["postroad.dev"]
  resources: [dkimkeys/status]
  verbs: [patch]
# Set blockOwnerDeletion on owned objects, on API servers that require this permission.
- apiGroups: ["postroad.dev"]
  resources: [relayclusters/finalizers]
  verbs: [update]
# Set blockOwnerDeletion on owned objects, on API servers that require this permission.
- apiGroups: ["postroad.dev"]
  resources: [edgepools/finalizers]
  verbs: [update]
# Set blockOwnerDeletion on owned objects, on API servers that require this permission.
- apiGroups: ["postroad.dev"]
  resources: [queuepools/finalizers]
  verbs: [update]
# Set blockOwnerDeletion on owned objects, on API servers that require this permission.
- apiGroups: ["postroad.dev"]
  resources: [deliverypools/finalizers]
  verbs: [update]
# Set blockOwnerDeletion on owned objects, on API servers that require this permission.
- apiGroups: ["postroad.dev"]
  resources: [relaydomains/finalizers]
  verbs: [update]
# Set blockOwnerDeletion on owned objects, on API servers that require this permission.
- apiGroups: ["postroad.dev"]
  resources: [dkimkeys/finalizers]
  verbs: [update]
# Manage certificates, sealing keys and DKIM keys, read account and smart host passwords, and delete keys that will never sign again.
- apiGroups: [""]
  resources: [secrets]
  verbs: [get, list, watch, create, patch, delete]
# Manage the nodes' CA bundles and the pools' configuration.
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get, list, watch, create, patch, delete]
# Manage the Services of edge and queue pools.
- apiGroups: [""]
  resources: [services]
  verbs: [list, watch, create, patch]
# Manage queue pods, and annotate the pods of all nodes during a CA rotation.
- apiGroups: [""]
  resources: [pods]
  verbs: [list, watch, create, patch, delete]
# Manage the volumes of queue nodes.
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  verbs: [list, watch, create, patch, delete]
# Check which namespaces a RelayCluster allows, and which are being deleted.
- apiGroups: [""]
  resources: [namespaces]
  verbs: [get]
# Manage the Deployments of edge and delivery pools.
- apiGroups: ["apps"]
  resources: [deployments]
  verbs: [get, list, watch, create, patch, delete]
# Manage the disruption budgets of pools with more than one node.
- apiGroups: ["policy"]
  resources: [poddisruptionbudgets]
  verbs: [get, create, patch, delete]
# Restrict network access to each pool.
- apiGroups: ["networking.k8s.io"]
  resources: [networkpolicies]
  verbs: [get, create, patch, delete]
# Request certificates for edge pools that specify an issuer.
- apiGroups: ["cert-manager.io"]
  resources: [certificates]
  verbs: [get, create, patch, delete]
# Publish the DNS records of domains that specify outbound.dns.
- apiGroups: ["externaldns.k8s.io"]
  resources: [dnsendpoints]
  verbs: [get, list, create, patch, delete]
# Publish Kubernetes events.
- apiGroups: ["events.k8s.io"]
  resources: [events]
  verbs: [create, patch]
