# mete's image and an image with kube-scheduler of the API server's version. Both are required.
image: ""
schedulerImage: ""
# A Secret in mete-system with the registry login for both.
imagePullSecret: ""

# The masters, as HOST:PORT that pods can reach. Required.
masters: []
# The token of a privileged framework, for the first installation in a secure cluster. Instead, you
# can create the Secret mete-token in mete-system, with the key `token`.
token: ""

# The role of each namespace that mete schedules. A name that ends in * is a prefix.
namespaces: {}
# The role of each NAMESPACE/QUEUE, which a workload selects with the label mete/queue or Kueue's queue-name.
queues: {}
# The role that all other pods are charged to.
role: kubernetes
# The band of each PriorityClass: spill, batch, production or system.
bands: {}

# The names of the framework and of its scheduler.
name: kubernetes
schedulerName: mete
# In mapped namespaces, mete also schedules the pods that name one of these, such as volcano.
replacedSchedulers: []
# What gives new pods mete's scheduler: policy, webhook, or auto for a policy from Kubernetes 1.36 on.
admission: auto

# Shows tasks to Kubernetes. A cordon then evicts no task, and `kubectl drain` waits for them.
placeholders: true
# The time that tasks get in a drain or, without placeholders, after a cordon.
cordonGrace: 1m
# The keys of Node taints that keep new tasks and mete's pods off a node.
cordonTaints: []
# Gives exclusive cores to Guaranteed pods that request whole CPUs.
pinGuaranteed: true

# Unless you set them, these two are true for a new installation, and an upgrade keeps them as they are.
# Enforces quota for the GPUs that Kubernetes gives out by itself.
gpuQuota: null
# Jobs wait and are preempted whole, and no hard ResourceQuota is mirrored.
wholeJobs: null
# The Nodes whose GPUs tasks may use beside pods. A name that ends in * is a prefix.
shareGpus: []

# Where mete's two pods run. The selector and the tolerations are added to their own, and each key of
# the affinity replaces theirs.
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []
podAnnotations: {}
podLabels: {}
# The resources of the framework's container and of the scheduler's.
resources: {requests: {cpu: 100m, memory: 128Mi}}
schedulerResources: {requests: {cpu: 100m, memory: 128Mi}}
