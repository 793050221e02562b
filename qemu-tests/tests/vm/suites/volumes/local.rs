//! Tests of the built-in volume drivers: database persistence, an NFS server outage, and the overhead of `local`.

mod benchmarks;
mod database;
mod nfs;

/// Builds a PVC of the default StorageClass.
fn claim(name: &str, size: &str) -> String {
    format!(
        "apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {{name: {name}}}\n\
         spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: {size}}}}}}}\n---\n"
    )
}

/// A pod that runs a script, with a volume of this source on `/data`.
fn pod(name: &str, source: &str, script: &str) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - {{name: shell, image: busybox, imagePullPolicy: IfNotPresent, command: [sh, -ec, '{script}'], volumeMounts: [{{name: data, mountPath: /data}}]}}
  volumes: [{{name: data, {source}}}]
---
"
    )
}
