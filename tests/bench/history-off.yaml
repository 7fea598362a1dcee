# For `bench compare --before-resources`: disables the history, to measure its cost.
apiVersion: postroad.dev/v1alpha1
kind: RelayCluster
metadata: {name: bench}
spec:
  events: {days: 0}
