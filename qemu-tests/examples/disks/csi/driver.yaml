# The driver as the field ships one: the node's part has the paths that all such manifests have.
apiVersion: v1
kind: Namespace
metadata: {name: csi-test, labels: {pod-security.kubernetes.io/enforce: privileged}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: driver, namespace: csi-test}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: csi-test}
rules:
- apiGroups: [""]
  resources: [configmaps, persistentvolumes, persistentvolumeclaims, persistentvolumeclaims/status]
  verbs: [get, list, create, patch, delete]
- apiGroups: [storage.k8s.io]
  resources: [storageclasses, csinodes, volumeattachments, volumeattachments/status]
  verbs: [get, list, patch]
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshots, volumesnapshotcontents, volumesnapshotcontents/status]
  verbs: [get, list, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: csi-test}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: csi-test}
subjects: [{kind: ServiceAccount, name: driver, namespace: csi-test}]
---
apiVersion: v1
kind: Secret
metadata: {name: password, namespace: csi-test}
stringData: {password: sesame}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: test.csi.podium.dev}
spec: {attachRequired: true, podInfoOnMount: true}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: test}
provisioner: test.csi.podium.dev
allowVolumeExpansion: true
mountOptions: [noatime]
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {name: test}
driver: test.csi.podium.dev
deletionPolicy: Delete
---
apiVersion: v1
kind: Pod
metadata: {name: controller, namespace: csi-test, labels: {app: driver}}
spec:
  nodeName: n1
  serviceAccountName: driver
  terminationGracePeriodSeconds: 1
  containers:
  - {name: driver, image: csi-driver, imagePullPolicy: IfNotPresent, command: [python3.11, /driver.py, controller]}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: driver, namespace: csi-test}
spec:
  selector: {matchLabels: {app: driver, part: node}}
  template:
    metadata: {labels: {app: driver, part: node}}
    spec:
      serviceAccountName: driver
      terminationGracePeriodSeconds: 1
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: NotIn, values: [n1]}]}]
      containers:
      - name: driver
        image: csi-driver
        imagePullPolicy: IfNotPresent
        command: [python3.11, /driver.py, node]
        env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
        securityContext: {privileged: true}
        volumeMounts:
        - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
        - {name: socket, mountPath: /csi}
        - {name: registration, mountPath: /registration}
        - {name: dev, mountPath: /dev}
      volumes:
      - {name: kubelet, hostPath: {path: /var/lib/kubelet, type: Directory}}
      - {name: socket, hostPath: {path: /var/lib/kubelet/plugins/test.csi.podium.dev/, type: DirectoryOrCreate}}
      - {name: registration, hostPath: {path: /var/lib/kubelet/plugins_registry/, type: Directory}}
      - {name: dev, hostPath: {path: /dev, type: Directory}}
