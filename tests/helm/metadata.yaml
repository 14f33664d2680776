# What a parent chart sets for its subchart `store`.
store:
  commonLabels: {team: a}
  commonAnnotations: {owner: b}
  podLabels: {tier: c}
  service: {type: LoadBalancer, labels: {public: d}, annotations: {pool: e}}
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{matchExpressions: [{key: disk, operator: Exists}]}]
