//! Tests of Ingress and Gateway API routing from outside the cluster, and of the gateway's process isolation.

use anyhow::ensure;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, SHOP, Scenario, http_get};

pub(crate) const SCENARIOS: &[Scenario] = &[(
    "the gateway serves an Ingress and a Gateway on every node",
    the_gateway_serves_on_every_node,
)];

const GATEWAY: &str = "
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: gate, namespace: gateway}
spec: {gatewayClassName: podium, listeners: [{name: http, port: 8088, protocol: HTTP}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop, namespace: gateway}
spec:
  parentRefs: [{name: gate}]
  rules:
  - matches: [{path: {value: /shop}}]
    filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}]
    backendRefs: [{name: shop, port: 80}]
";

fn the_gateway_serves_on_every_node(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(&format!("{SHOP}{GATEWAY}"))?;
    let shown =
        routes_are_served(rig).and_then(|()| the_gateway_has_its_ports_and_nothing_else(rig));
    rig.kubectl.run(&["delete", "--wait=false", "namespace", "gateway"])?;
    shown
}

fn routes_are_served(rig: &mut Rig) -> anyhow::Result<()> {
    let first = rig.certify_shop()?;
    let mut visitors = [rig.visit(0, &first)?, rig.visit(1, &first)?];
    let second = rig.certify_shop()?;
    for (machine, visitor) in (0..).zip(&mut visitors) {
        rig.visit(machine, &second)?;
        ensure!(visitor.ask()? == "first", "on the connection with the old certificate");
    }
    let answer = http_get(rig.forward_port(0, 8088)?, "/shop")?;
    ensure!(answer.ends_with("first\n"), "the Gateway says {answer}");

    rig.kubectl_in("gateway", &["wait", "--for=condition=Programmed", "gateway/gate", POD_LIMIT])?;
    rig.until("the Ingress to have its class and addresses", |rig| {
        let row = rig.kubectl_in("gateway", &["get", "ingress", "shop"])?;
        Ok((row.contains(" podium ") && row.contains(&rig.cluster.address(0).to_string()))
            .then_some(()))
    })?;
    for (page, words) in [
        ("logs/gateway.log", "\"GET localhost/shop\" 200"),
        ("metrics/gateway", "route=\"Ingress/gateway/shop\""),
    ] {
        let text = rig.kubectl.run(&["get", "--raw", &format!("/api/v1/nodes/n1/proxy/{page}")])?;
        ensure!(text.contains(words), "{page} says {text}");
    }
    Ok(())
}

fn the_gateway_has_its_ports_and_nothing_else(rig: &mut Rig) -> anyhow::Result<()> {
    rig.wait_for_pods("gateway", &["inspector"])?;
    let look = "cd /proc/$gateway && echo $(ls -A root/) $(grep -E '^(CapPrm|NoNewPrivs)' status) && kill -9 $gateway";
    let seen = rig.inspect(look)?;
    ensure!(seen.trim() == "CapPrm: 0000000000000400 NoNewPrivs: 1", "it has {seen}");
    let certificate = rig.certify_shop()?;
    rig.visit(1, &certificate)?;
    rig.kubectl_in("gateway", &["delete", "ingress/shop", "httproute/shop"])?;
    rig.until("the process to end with the last route", |rig| {
        Ok(rig.inspect("echo $gateway")?.trim().is_empty().then_some(()))
    })
}
