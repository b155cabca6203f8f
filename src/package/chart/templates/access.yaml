apiVersion: v1
kind: Namespace
metadata:
  name: mete-system
  labels: {pod-security.kubernetes.io/enforce: restricted}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: mete, namespace: mete-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: "mete:framework"}
rules:
- {apiGroups: [""], resources: [nodes], verbs: [get, list, watch, patch]}
- {apiGroups: [""], resources: [resourcequotas], verbs: [get, list, create, patch, delete]}
- {apiGroups: [quota.mete], resources: [headrooms], verbs: [create, patch]}
- {apiGroups: [scheduling.k8s.io], resources: [podgroups], verbs: [get]}
- {apiGroups: [scheduling.x-k8s.io], resources: [podgroups], verbs: [get]}
- {apiGroups: [scheduling.volcano.sh], resources: [podgroups], verbs: [get]}
- {apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [list]}
- {apiGroups: [""], resources: [namespaces], verbs: [list, watch]}
- {apiGroups: [""], resources: [pods], verbs: [get, list, watch, delete]}
- {apiGroups: [""], resources: [pods/status], verbs: [patch]}
- {apiGroups: [""], resources: [pods/binding], verbs: [create]}
- {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
- {apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch]}
- {apiGroups: [resource.k8s.io], resources: [resourceslices], verbs: [list, watch, create, patch, delete]}
- {apiGroups: [resource.k8s.io], resources: [deviceclasses], verbs: [list, watch, create, patch]}
- {apiGroups: [resource.k8s.io], resources: [resourceclaims], verbs: [get, list, watch]}
- {apiGroups: [resource.k8s.io], resources: [resourceclaims/status], verbs: [patch]}
- {apiGroups: [resource.k8s.io], resources: [resourceclaims/binding], verbs: [patch]}
- {apiGroups: [apps], resources: [deployments], verbs: [get]}
- {apiGroups: [apps], resources: [replicasets], verbs: [get]}
- {apiGroups: [apps], resources: [statefulsets], verbs: [get]}
- {apiGroups: [batch], resources: [cronjobs], verbs: [get]}
- {apiGroups: [batch], resources: [jobs], verbs: [get, list, watch, patch]}
- {apiGroups: [jobset.x-k8s.io], resources: [jobsets], verbs: [get, list, watch, patch]}
- {apiGroups: [kubeflow.org], resources: [mpijobs], verbs: [get, list, watch, patch]}
- {apiGroups: [kubeflow.org], resources: [jaxjobs], verbs: [get, list, watch, patch]}
- {apiGroups: [kubeflow.org], resources: [paddlejobs], verbs: [get, list, watch, patch]}
- {apiGroups: [kubeflow.org], resources: [pytorchjobs], verbs: [get, list, watch, patch]}
- {apiGroups: [kubeflow.org], resources: [tfjobs], verbs: [get, list, watch, patch]}
- {apiGroups: [kubeflow.org], resources: [xgboostjobs], verbs: [get, list, watch, patch]}
- {apiGroups: [ray.io], resources: [rayclusters], verbs: [get, list, watch, patch]}
- {apiGroups: [ray.io], resources: [rayjobs], verbs: [get, list, watch, patch]}
- {apiGroups: [trainer.kubeflow.org], resources: [trainjobs], verbs: [get, list, watch, patch]}
- {apiGroups: [workload.codeflare.dev], resources: [appwrappers], verbs: [get, list, watch, patch]}
{{- if include "mete.webhook" . }}
- apiGroups: [admissionregistration.k8s.io]
  resources: [mutatingwebhookconfigurations]
  resourceNames: [mete]
  verbs: [get, update]
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: mete, namespace: mete-system}
rules:
- {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, patch, update]}
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [mete-credentials, mete-token, mete-webhook]
  verbs: [get, update]
- {apiGroups: [""], resources: [pods], verbs: [create]}
- {apiGroups: [""], resources: [pods/resize], verbs: [patch]}
- {apiGroups: [""], resources: [events], verbs: [list]}
- {apiGroups: [resource.k8s.io], resources: [resourceclaims], verbs: [create, delete]}
{{- range list
  (list "ClusterRole" "mete:framework" (dict "name" "mete:framework"))
  (list "ClusterRole" "system:kube-scheduler" (dict "name" "mete:kube-scheduler"))
  (list "ClusterRole" "system:volume-scheduler" (dict "name" "mete:volume-scheduler"))
  (list "Role" "mete" (dict "name" "mete" "namespace" "mete-system"))
  (list "Role" "extension-apiserver-authentication-reader" (dict "name" "mete-system" "namespace" "kube-system"))
}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ index . 0 }}Binding
metadata: {{ toJson (index . 2) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ index . 0 }}, name: {{ quote (index . 1) }}}
subjects: [{kind: ServiceAccount, name: mete, namespace: mete-system}]
{{- end }}
