# Outside kube-system, GKE admits pods of these classes only under a quota.
apiVersion: v1
kind: ResourceQuota
metadata: {{- include "dfs.metadata" (list . "critical-pods") | nindent 2 }}
spec:
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-cluster-critical, system-node-critical]}
