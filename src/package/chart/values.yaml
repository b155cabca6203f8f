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
