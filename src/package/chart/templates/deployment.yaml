{{- $scheduler := include "mete.scheduler" . | fromYaml | toPrettyJson }}
{{- with .Values.token }}
apiVersion: v1
kind: Secret
metadata: {name: mete-token, namespace: mete-system}
data: {token: {{ trim . | b64enc | quote }}}
{{- end }}
---
# The pods fill it.
apiVersion: v1
kind: Secret
metadata: {name: mete-credentials, namespace: mete-system}
type: Opaque
---
# Some clusters admit this class only in namespaces with a quota for it.
apiVersion: v1
kind: ResourceQuota
metadata: {name: critical-pods, namespace: mete-system}
spec:
  hard: {pods: "100"}
  scopeSelector:
    matchExpressions: [{scopeName: PriorityClass, operator: In, values: [system-cluster-critical]}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: scheduler, namespace: mete-system}
data:
  config.json: |
    {{- $scheduler | nindent 4 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: mete, namespace: mete-system}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {matchLabels: {app.kubernetes.io/name: mete}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: mete, namespace: mete-system}
spec:
  replicas: 2
  minReadySeconds: 5
  selector: {matchLabels: {app.kubernetes.io/name: mete}}
  template:
    metadata:
      labels: {{ merge (dict "app.kubernetes.io/name" "mete") (default dict .Values.podLabels) | toJson }}
      annotations:
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
        kubectl.kubernetes.io/default-container: framework
        mete/inputs: sha256-{{ print $scheduler .Values.token | sha256sum | trunc 16 }}
    spec:
      serviceAccountName: mete
      priorityClassName: system-cluster-critical
      dnsPolicy: Default
      enableServiceLinks: false
      imagePullSecrets: [{{ with .Values.imagePullSecret }}{name: {{ quote . }}}{{ end }}]
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") (default dict .Values.nodeSelector) | toJson }}
      tolerations:
      - {key: node-role.kubernetes.io/control-plane, operator: Exists}
      - {key: CriticalAddonsOnly, operator: Exists}
      {{- with .Values.tolerations }}{{ toYaml . | nindent 6 }}{{ end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{ toJson . }}
      {{- end }}
      affinity:
        {{- with .Values.affinity }}{{ toYaml . | nindent 8 }}{{ end }}
        {{- if not (hasKey (default dict .Values.affinity) "podAntiAffinity") }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app.kubernetes.io/name: mete}}
              matchLabelKeys: [pod-template-hash]
        {{- end }}
      initContainers:
      - name: framework
        image: {{ required "set image to mete's image" .Values.image | quote }}
        args: [kube, start, --listen, "127.0.0.1:7446", --metrics, "0.0.0.0:7456"]
        restartPolicy: Always
        env:
        {{- include "mete.env" . | trim | nindent 8 }}
        ports:
        - {name: metrics, containerPort: 7456}
        {{- if include "mete.webhook" . }}
        - {name: webhook, containerPort: 7447}
        {{- end }}
        startupProbe: {httpGet: {path: /readyz, port: 7456}, timeoutSeconds: 5, periodSeconds: 1, failureThreshold: 900}
        readinessProbe: {httpGet: {path: /readyz, port: 7456}, timeoutSeconds: 5, periodSeconds: 3, failureThreshold: 3}
        livenessProbe:
          httpGet: {path: /healthz, port: 7456}
          timeoutSeconds: 5
          periodSeconds: 5
          failureThreshold: 6
          terminationGracePeriodSeconds: 1
        {{- include "mete.container" .Values.resources | nindent 8 }}
      containers:
      - name: scheduler
        image: {{ required "set schedulerImage to a kube-scheduler of the API server's version" .Values.schedulerImage | quote }}
        command: [kube-scheduler, --config=/etc/scheduler/config.json, --secure-port=0]
        volumeMounts: [{name: scheduler, mountPath: /etc/scheduler}]
        # If the framework dies, the kubelet stops the scheduler, which releases its Lease.
        livenessProbe: {httpGet: {path: /healthz, port: 7456}, timeoutSeconds: 5, periodSeconds: 5, failureThreshold: 3}
        {{- include "mete.container" .Values.schedulerResources | nindent 8 }}
      volumes: [{name: scheduler, configMap: {name: scheduler}}]
