//! A Gateway's address through an upgrade and a rollback, which is refused while it would open a route.

use std::net::SocketAddrV4;

use anyhow::ensure;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_qemu_tests::releases::{Release, text, wait_for_image};
use podium_qemu_tests::scenario::{Rig, http_get, refused};

/// The route redirects, so that it needs no pod.
const ROUTE: &str = "
apiVersion: podium.dev/v1
kind: AddressPool
metadata: {name: lan}
spec: {addresses: [10.77.0.200-10.77.0.209]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: own, annotations: {gateway.podium.dev/service-type: LoadBalancer}}
spec: {controllerName: podium.dev/gateway}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: old}
spec: {gatewayClassName: own, listeners: [{name: http, port: 80, protocol: HTTP}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: web}
spec: {parentRefs: [{name: old}], rules: [{filters: [{type: RequestRedirect, requestRedirect: {scheme: https}}]}]}
";

const POLICY: &str = "
apiVersion: podium.dev/v1
kind: AccessPolicy
metadata: {name: office}
spec: {targetRefs: [{kind: HTTPRoute, name: web}], allowedSources: [192.0.2.0/24]}
";

const PRIVATE_GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: private}
spec: {gatewayClassName: podium, infrastructure: {annotations: {podium.dev/address-pool: lan}}, listeners: [{name: http, port: 80, protocol: HTTP}]}
";

pub(super) fn run(old: &Release, new: &Release) -> anyhow::Result<()> {
    let (old_image, new_image) = (OsImage::open(&old.image)?, OsImage::open(&new.image)?);
    let rig = &mut Rig::boot(&ClusterOptions {
        firmware: Firmware::Uefi,
        ..old.new_cluster("upgrade-routes")?
    })?;
    rig.until("the Gateway API", |rig| rig.apply(ROUTE).map(Some))?;
    let server = rig.cluster.switch().forward(0, SocketAddrV4::new([10, 77, 0, 200].into(), 80))?;
    let service =
        format!("service/gateway-{}", rig.field("default", "gateway/old", ".metadata.uid")?);
    let expect = |rig: &mut Rig, status: &str| {
        rig.until(&format!("status {status}"), |rig| {
            let response = http_get(server, "/")?;
            ensure!(response.split(' ').nth(1) == Some(status), "{response}");
            let address =
                rig.field("kube-system", &service, ".status.loadBalancer.ingress[*].ip")?;
            Ok((address == "10.77.0.200").then_some(()))
        })
    };
    expect(rig, "302")?;
    wait_for_image(rig, &old_image)?;

    new.run_on(rig, &["upgrade", &text(&new_image.uki())])?;
    wait_for_image(rig, &new_image)?;
    expect(rig, "302")?;
    for (manifest, status, reason) in [
        (POLICY, "403", "would ignore the AccessPolicy default/office"),
        (PRIVATE_GATEWAY, "302", "would ignore the own address of the Gateway default/private"),
    ] {
        rig.apply(manifest)?;
        if manifest == PRIVATE_GATEWAY {
            rig.kubectl.feed(&["delete", "-f", "-"], POLICY)?;
        }
        expect(rig, status)?;
        refused(rig.podium(&["upgrade", "--rollback"]), reason)?;
        wait_for_image(rig, &new_image)?;
        expect(rig, status)?;
    }

    rig.kubectl.feed(&["delete", "-f", "-"], PRIVATE_GATEWAY)?;
    new.run_on(rig, &["upgrade", "--rollback"])?;
    wait_for_image(rig, &old_image)?;
    expect(rig, "302")
}
