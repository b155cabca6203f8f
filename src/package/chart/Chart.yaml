apiVersion: v2
name: mete
description: Shares the nodes of a Kubernetes cluster with mete's tasks
type: application
version: 0.3.0
