//! Tests of `podium import` between two clusters.

mod long;

mod native {
    use podium_qemu_tests::scenario::{Rig, http_get, native_options, refused};

    const APPLICATION: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: local-path}, provisioner: local.podium.dev}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: shop}
spec: {storageClassName: local-path, accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: shop, labels: {app: web}}
spec:
  containers: [{name: web, image: busybox, command: [httpd, -f, -h, /data], volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80}]}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web, namespace: shop}
spec: {ingressClassName: traefik, defaultBackend: {service: {name: web, port: {number: 80}}}}
";
    const FILL: &str = "cd /data; echo welcome > index.html; mkdir db; head -c 5000000 /dev/urandom > db/rows; ln -s db/rows link; \
        truncate -s 64M index; chown -hR 1000680000:998 .; chmod 2750 db; chmod 600 db/rows; chmod 751 .";
    const DESCRIBE: &str = "cd /data; stat -c '%n %u %g %a %F %y' . db db/rows index link; readlink link; md5sum db/rows";

    #[test]
    fn namespace_is_imported_with_its_classes_and_files() -> anyhow::Result<()> {
        let source = &mut Rig::boot(&native_options("import-source", 1)?)?;
        let rig = &mut Rig::boot(&native_options("import-destination", 1)?)?;
        source.until("the ServiceAccount", |source| source.apply(APPLICATION).map(Some))?;
        source.wait_for_pods("shop", &["web"])?;
        source.strict_shell("shop", "web", FILL)?;
        let kubeconfig = source.cluster.layout().kubeconfig().display().to_string();
        let import = |rig: &Rig, more: &[&str]| {
            rig.podium(&[&["import", "--yes", "--from", &kubeconfig], more].concat())
        };

        let report = import(rig, &[])?;
        assert!(
            report.contains("ingressclass/traefik") && report.contains("create an AddressPool"),
            "{report}"
        );
        refused(import(rig, &["shop"]), "pass --volumes")?;
        refused(import(rig, &["shop", "--volumes"]), "the pod web is using it")?;
        import(rig, &["shop", "--volumes", "--allow-running"])?;
        rig.wait_for_pods("shop", &["web"])?;
        assert_eq!(
            rig.strict_shell("shop", "web", DESCRIBE)?,
            source.strict_shell("shop", "web", DESCRIBE)?
        );

        rig.strict_shell("shop", "web", "echo again >> /data/index.html")?;
        refused(import(rig, &["shop", "--volumes", "--allow-running"]), "with --replace")?;
        source.strict_shell("shop", "web", "echo newer > /data/index.html")?;
        import(rig, &["shop", "--volumes", "--allow-running", "--replace"])?;
        assert!(rig.podium(&["trash", "list"])?.contains("(replaced)"));
        let gateway = rig.forward_port(0, 80)?;
        rig.until("the page", |_| Ok(http_get(gateway, "/")?.contains("newer").then_some(())))?;
        source.until("the helper to be gone", |source| {
            Ok((source.list("/api/v1/namespaces/shop/pods")?.len() == 1).then_some(()))
        })
    }
}
