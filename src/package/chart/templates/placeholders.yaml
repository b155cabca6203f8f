apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: mete-owned-tasks}
value: 1000000000
preemptionPolicy: Never
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: mete-borrowed-tasks}
value: -1
preemptionPolicy: Never
