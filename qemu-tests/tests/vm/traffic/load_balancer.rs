//! Tests of LoadBalancer addresses from an AddressPool, from outside the cluster.

use std::net::{Ipv4Addr, SocketAddrV4};

use anyhow::ensure;
use podium_qemu_tests::scenario::{Rig, Scenario, http_get};

pub(crate) const SCENARIOS: &[Scenario] =
    &[("a pool gives addresses to a Service and to the API", a_pool_gives_addresses)];

const API: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);
const WEB: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 201);

/// A server on n2 that returns the client address, and a host-network pod on the same LAN.
const MANIFESTS: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: balancer}
---
apiVersion: podium.dev/v1
kind: AddressPool
metadata: {name: balancer}
spec:
  addresses: [10.77.0.200-10.77.0.209, "fd77::200-fd77::209"]
  apiAddress: 10.77.0.200
  namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: balancer}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: balancer}
spec: {type: LoadBalancer, externalTrafficPolicy: Local, ipFamilyPolicy: PreferDualStack, selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: balancer, labels: {app: web}}
spec:
  nodeName: n2
  terminationGracePeriodSeconds: 1
  containers:
  - name: web
    image: busybox
    imagePullPolicy: IfNotPresent
    command:
    - sh
    - -c
    - |
      mkdir -p /www/cgi-bin
      printf '#!/bin/sh\necho\necho from $REMOTE_ADDR\n' > /www/cgi-bin/who
      chmod +x /www/cgi-bin/who
      exec httpd -f -h /www
---
apiVersion: v1
kind: Pod
metadata: {name: neighbour, namespace: balancer}
spec:
  nodeName: n1
  hostNetwork: true
  terminationGracePeriodSeconds: 1
  containers:
  - {name: shell, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '1000000']}
"#;

fn a_pool_gives_addresses(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(MANIFESTS)?;
    let shown = the_service_is_reached(rig).and_then(|()| the_api_is_reached(rig));
    rig.kubectl.feed(&["delete", "--wait=false", "-f", "-"], MANIFESTS)?;
    shown?;
    rig.until("the addresses to be free", |rig| {
        Ok(rig.kubectl.run(&["get", "announcements", "-o", "name"])?.is_empty().then_some(()))
    })
}

fn the_service_is_reached(rig: &mut Rig) -> anyhow::Result<()> {
    rig.wait_for_pods("balancer", &["--all"])?;
    let outside = rig.cluster.switch().forward(0, SocketAddrV4::new(WEB, 80))?;
    let answer = rig.until("an answer at the pool's address", |_| {
        Ok(Some(http_get(outside, "/cgi-bin/who")?).filter(|it| it.contains("from ")))
    })?;
    ensure!(
        answer.trim_end().trim_end_matches(']').ends_with("10.77.0.1"),
        "the pod says {answer}"
    );

    let service = &rig.list("/api/v1/namespaces/balancer/services")?[0];
    let families = service["spec"]["clusterIPs"].as_array().map_or(0, Vec::len);
    for (index, address) in ["10.77.0.201", "fd77::200"].into_iter().take(families).enumerate() {
        let given = &service["status"]["loadBalancer"]["ingress"][index]["ip"];
        ensure!(given == address, "the Service has {}", service["status"]);
        // n2 announces the address, but must not expose its own port 6443 on it.
        let script = format!(
            "nc -w 1 {address} 6443 </dev/null && echo reached; ip neigh | grep '^{address} .*lladdr'"
        );
        let said = rig.until("n1 to find the address on its link", |rig| {
            rig.shell("balancer", "neighbour", &script).map(Some)
        })?;
        ensure!(!said.contains("reached"), "{address} leads to the machine's own port");
    }
    Ok(())
}

fn the_api_is_reached(rig: &mut Rig) -> anyhow::Result<()> {
    let outside = rig.cluster.switch().forward(0, SocketAddrV4::new(API, 6443))?;
    let (server, name) =
        (format!("--server=https://{outside}"), format!("--tls-server-name={API}"));
    let ask = [&*server, &name, "--request-timeout=10s", "get", "--raw", "/readyz"];
    rig.until("the API at its own address", |rig| rig.kubectl.run(&ask).map(|_| Some(())))
}
