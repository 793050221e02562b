//! Tests of `podium undelete`, and of restoring a part of a backup.

use std::fs;
use std::time::Instant;

use anyhow::ensure;
use podium_qemu_tests::postgres::{DATABASE, Database};
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, native_options, podium, refused};
use podium_qemu_tests::tools::Tool;

const DEFINITION: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: coupons.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: coupons, kind: Coupon}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, properties: {percent: {type: integer}}}}}]
";
const TEMPLATES: &str = "
apiVersion: example.com/v1
kind: Coupon
metadata: {name: spring}
percent: {{ .Values.percent }}
---
{apiVersion: v1, kind: Secret, metadata: {name: password}, data: {word: c3dvcmRmaXNo}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: db}, ports: [{port: 80}]}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web}, spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}}
";
const NOTES: &str = r#"
{apiVersion: v1, kind: Namespace, metadata: {name: notes}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: notes}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
---
apiVersion: v1
kind: Pod
metadata:
  name: editor
  namespace: notes
  annotations:
    podium.dev/pre-backup: '["sh", "-c", "echo before > /data/hook"]'
    podium.dev/post-backup: '["sh", "-c", "echo after > /data/hook"]'
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: shell, image: busybox, command: [sleep, "3600"], volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
"#;

mod native {
    use super::*;

    #[test]
    fn deleted_helm_release_and_crd_come_back() -> anyhow::Result<()> {
        let rig = &mut Rig::boot(&native_options("undelete", 1)?)?;
        undelete_release(rig, |_| Ok(()))?;
        rig.kubectl.run(&["delete", "crd", "coupons.example.com"])?;
        rig.podium(&["undelete", "crd/coupons.example.com", "--yes"])?;
        assert_eq!(rig.field("shop", "coupon/spring", ".percent")?, "20");

        rig.kubectl_in("shop", &["delete", "secret", "password"])?;
        rig.kubectl_in(
            "shop",
            &["create", "secret", "generic", "password", "--from-literal=word=new"],
        )?;
        refused(rig.podium(&["undelete", "secret/password", "--yes"]), "was not overwritten")?;
        assert_eq!(rig.field("shop", "secret/password", ".data.word")?, "bmV3");
        rig.podium(&["undelete", "secret/password", "--replace", "--yes"])?;
        assert_eq!(rig.field("shop", "secret/password", ".data.word")?, "c3dvcmRmaXNo");

        let layout = rig.cluster.layout();
        Tool::helm(&layout.cache(), 37, &layout.kubeconfig())?.run(&[
            "uninstall",
            "-n",
            "shop",
            "shop",
        ])?;
        rig.podium(&["undelete", "--helm-release", "shop", "--yes"])?;
        assert_eq!(rig.field("shop", "coupon/spring", ".percent")?, "20");
        ensure!(upgrade_release(rig, "percent=30")?.contains("REVISION: 3"));
        refused(
            rig.kubectl.run(&["get", "--raw", "/podium/v1/trash", "--as", "someone"]),
            "Forbidden",
        )?;

        rig.kubectl.run(&["delete", "namespace", "shop", POD_LIMIT])?;
        rig.podium(&["trash", "purge", "--all", "--yes"])?;
        rig.until("the volume to be erased", |rig| {
            Ok(rig.list("/apis/podium.dev/v1/allotments")?.is_empty().then_some(()))
        })
    }

    #[test]
    fn namespace_is_restored_from_a_backup_beside_its_original() -> anyhow::Result<()> {
        let rig = &mut Rig::boot(&native_options("partial-restore", 1)?)?;
        let [key, file, out] = ["backup.key", "one.backup", "extracted"]
            .map(|name| rig.cluster.layout().cluster().join(name).display().to_string());
        rig.until("the ServiceAccount", |rig| rig.apply(NOTES).map(Some))?;
        rig.wait_for_pods("notes", &["editor"])?;
        rig.podium(&["backup", "key", &key])?;
        rig.podium(&["backup", "save", &file, "--key", &key])?;
        let contents = podium(&["backup", "contents", &file, "--key", &key])?;
        ensure!(
            contents.contains("persistentvolumeclaim/data") && contents.contains("machine/n1"),
            "{contents}"
        );
        podium(&[
            "backup",
            "extract",
            &file,
            "pvc/data",
            "--key",
            &key,
            "--volumes",
            "--out",
            &out,
        ])?;
        assert!(fs::read_dir(&out)?.count() > 0);

        rig.podium(&[
            "restore",
            &file,
            "namespace/notes",
            "--key",
            &key,
            "--as",
            "copy",
            "--paused",
            "--yes",
        ])?;
        assert_eq!(
            rig.field("copy", "pod/editor", ".status.conditions[0].reason")?,
            "SchedulingGated"
        );
        rig.podium(&["backup", "resume"])?;
        rig.wait_for_pods("copy", &["editor"])?;
        assert_eq!(rig.strict_shell("copy", "editor", "cat /data/hook")?, "before");
        assert_eq!(rig.strict_shell("notes", "editor", "cat /data/hook")?, "after");

        let restore = ["backup", "restore", &file, "pvc/data", "--key", &key, "--yes"];
        refused(rig.podium(&restore), "with --replace")?;
        rig.podium(&[&restore[..], &["--replace"]].concat())?;
        rig.wait_for_pods("notes", &["editor"])?;
        assert_eq!(rig.strict_shell("notes", "editor", "cat /data/hook")?, "before");
        Ok(())
    }
}

#[test]
fn replicated_volume_comes_back_after_all_machines_restart() -> anyhow::Result<()> {
    let rig = &mut Rig::boot(&Database::machines("undelete-replicated")?)?;
    rig.until("the class", |rig| rig.kubectl.run(&["get", "sc", "replicated"]).map(Some))?;
    undelete_release(rig, |rig| {
        rig.cut_all_power()?;
        rig.cluster.power_on()?;
        rig.wait_for_open_nodes()
    })?;
    assert_eq!(rig.field("shop", "pvc/data-db-0", ".spec.storageClassName")?, "replicated");
    Ok(())
}

fn undelete_release(
    rig: &mut Rig,
    in_between: fn(&mut Rig) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    Database::push_image(rig)?;
    rig.apply(DEFINITION)?;
    upgrade_release(rig, "percent=10")?;
    let database = Database::connect(rig)?;
    database.verify(rig)?;
    rig.kubectl.run(&["delete", "namespace", "shop", POD_LIMIT])?;
    in_between(rig)?;
    ensure!(rig.podium(&["undelete"])?.contains("namespace/shop"));
    refused(rig.podium(&["undelete", "namespace/shop"]), "pass --yes")?;

    let started = Instant::now();
    rig.podium(&["undelete", "namespace/shop", "--yes"])?;
    database.verify(rig)?;
    println!("undelete to all rows read: {:.1?}", started.elapsed());
    assert_eq!(rig.field("shop", "secret/password", ".data.word")?, "c3dvcmRmaXNo");
    assert_eq!(rig.field("shop", "ingress/web", ".spec.defaultBackend.service.name")?, "web");
    assert_eq!(rig.field("shop", "coupon/spring", ".percent")?, "10");
    ensure!(upgrade_release(rig, "percent=20")?.contains("REVISION: 2"));
    assert_eq!(rig.podium(&["undelete"])?.trim(), "The trash is empty.");
    Ok(())
}

fn upgrade_release(rig: &Rig, value: &str) -> anyhow::Result<String> {
    let layout = rig.cluster.layout();
    let chart = layout.cluster().join("chart");
    fs::create_dir_all(chart.join("templates"))?;
    fs::write(chart.join("Chart.yaml"), "{apiVersion: v2, name: shop, version: 1.0.0}")?;
    // A native machine may be unable to grow a file system, so the size is that of a template.
    fs::write(
        chart.join("templates/all.yaml"),
        format!("{}---{TEMPLATES}", DATABASE.replace("128Mi", "256Mi")),
    )?;
    let helm = Tool::helm(&layout.cache(), 37, &layout.kubeconfig())?;
    helm.run(&[
        "upgrade",
        "--install",
        "--create-namespace",
        "-n",
        "shop",
        "--set",
        value,
        "shop",
        &chart.display().to_string(),
    ])
}
