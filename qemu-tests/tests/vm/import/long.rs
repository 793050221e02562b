//! The import of the real Traefik, which then shares the cluster with the gateway.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::process::Command;

use anyhow::Context as _;
use podium_local_cluster::debian;
use podium_local_cluster::registry::content;
use podium_qemu_tests::scenario::{Rig, native_options, project, refused};
use serde_json::json;

const KINDS: &str = "IngressRoute IngressRouteTCP IngressRouteUDP Middleware MiddlewareTCP ServersTransport ServersTransportTCP TLSOption \
    TLSStore TraefikService";

fn deploy_site(rig: &mut Rig, namespace: &str) -> anyhow::Result<()> {
    rig.kubectl.run(&["create", "namespace", namespace])?;
    let script = format!("echo -n {namespace} >/tmp/index.html; httpd -f -h /tmp");
    rig.kubectl_in(
        namespace,
        &["create", "deployment", "web", "--image=busybox", "--", "sh", "-c", &script],
    )?;
    rig.kubectl_in(namespace, &["expose", "deployment/web", "--port=80"]).map(drop)
}

fn install_traefik(rig: &mut Rig) -> anyhow::Result<()> {
    for kind in KINDS.split(' ') {
        let plural = format!("{}s", kind.to_lowercase());
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let definition = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": format!("{plural}.traefik.io")},
            "spec": {"group": "traefik.io", "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1alpha1", "served": true, "storage": true, "schema": schema}]},
        });
        rig.apply(&definition.to_string())?;
    }
    rig.until("the CRDs", |rig| {
        rig.apply(include_str!("../../../fixtures/import/traefik.yaml")).map(Some)
    })
    .map(drop)
}

fn push_traefik(rig: &mut Rig) -> anyhow::Result<()> {
    let mut fetch = Command::new(project().join("scripts/fetch-tools.sh"));
    fetch.arg("traefik");
    debian::run(fetch)?;
    let cache = project().join(".podium/cache");
    let libraries = debian::unpack(&cache, "traefik", &["libc6"])?;
    let mut image = content::busybox_and_libraries(&cache, &libraries)?
        .with("traefik", &cache.join("tools/bin/traefik"))?;
    image.name = "library/traefik";
    rig.cluster.registry().context("the cluster has no registry")?.push(&image)
}

/// Waits until curl's output, which is the body and the status, has this end.
fn expect(rig: &mut Rig, server: SocketAddr, url: &str, end: &str) -> anyhow::Result<()> {
    rig.until(&format!("{url} to give {end}"), |_| {
        let options = [
            "-sk",
            "-m5",
            "--noproxy",
            "*",
            "-w",
            " %{http_code}",
            "--connect-to",
            &format!("::{server}"),
            url,
        ];
        let output = String::from_utf8(Command::new("curl").args(options).output()?.stdout)?;
        anyhow::ensure!(output.ends_with(end), "{output}");
        Ok(Some(()))
    })
}

#[test]
fn traefik_is_imported_and_gets_the_node_ports_while_the_gateway_moves_to_its_own_address()
-> anyhow::Result<()> {
    let source = &mut Rig::boot(&native_options("traefik-source", 1)?)?;
    let rig = &mut Rig::boot(&native_options("traefik-destination", 1)?.with_workers(1))?;
    deploy_site(source, "shop")?;
    install_traefik(source)?;
    push_traefik(rig)?;
    deploy_site(rig, "blog")?;
    rig.kubectl_in("blog", &["create", "ingress", "web", "--rule=blog.test/*=web:80"])?;
    let address = Ipv4Addr::from_bits((rig.cluster.address(0).to_bits() & !0xff) | 0xc8);
    for (name, spec) in [
        ("nodes", json!({"nodeAddresses": true})),
        ("lan", json!({"addresses": [address], "onRequest": true})),
    ] {
        rig.apply(&json!({"apiVersion": "podium.dev/v1", "kind": "AddressPool", "metadata": {"name": name}, "spec": spec}).to_string())?;
    }
    let kubeconfig = source.cluster.layout().kubeconfig().display().to_string();
    let command = ["import", "--yes", "--from", &kubeconfig, "shop", "kube-system/traefik"];
    refused(rig.podium(&command[..5]), "by adding kube-system/traefik to the command")?;
    refused(rig.podium(&command), "would lose ports 80 and 443")?;
    rig.kubectl.run(&["annotate", "ingressclass/podium", "podium.dev/address-pool=lan"])?;
    rig.podium(&command)?;

    for (scheme, port) in [("http", 80), ("https", 443)] {
        let node = rig.forward_port(1, port)?;
        for host in ["route.test", "ingress.test"] {
            expect(rig, node, &format!("{scheme}://admin:secret@{host}/"), "shop 200")?;
            expect(rig, node, &format!("{scheme}://{host}/"), " 401")?;
        }
    }
    let own = rig.cluster.switch().forward(0, SocketAddrV4::new(address, 80))?;
    expect(rig, own, "http://blog.test/", "blog 200")?;
    let from_pod = "for n in 1 2 3 4 5 6 7 8; do wget -qO- --header 'Host: blog.test' gateway-class-podium.kube-system; done";
    assert_eq!(rig.strict_shell("blog", "deployment/web", from_pod)?, "blog".repeat(8));
    let port =
        rig.field("kube-system", "service/gateway-class-podium", ".spec.ports[0].targetPort")?;
    let direct = rig.forward_port(0, port.parse()?)?;
    expect(rig, direct, "http://blog.test/", " 000")
}
