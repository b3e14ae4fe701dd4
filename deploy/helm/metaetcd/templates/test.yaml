{{- include "metaetcd.fillEmptySections" . -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "metaetcd.name" . }}-test
  labels: {{- include "metaetcd.labels" (list . "test") | nindent 4 }}
  annotations:
    helm.sh/hook: test
spec:
  {{- include "metaetcd.pod" (list . .Values.serve) | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: probe
      {{- include "metaetcd.container" (list . "" dict) | nindent 6 }}
      args:
        - probe
        - https://{{ include "metaetcd.serveHost" . }}:2379
        - --cacert=/pki/user/ca.crt
        - --cert=/pki/user/tls.crt
        - --key=/pki/user/tls.key
      volumeMounts:
        - {name: user, mountPath: /pki/user, readOnly: true}
  volumes:
    - {name: user, secret: {secretName: {{ include "metaetcd.secret" (list . "user") | quote }}, defaultMode: 288}}
