//! Tests of Gateways and IngressClasses that have their own address.

use podium_gateway_routes::Cluster as _;
use podium_types::kind::resources::SERVICES;

use crate::cluster::key;
use crate::fixture::Fixture;
use crate::ingresses::ingress;

#[tokio::test]
async fn gateways_with_the_same_listener_get_separate_stable_ports() {
    let mut rig = Fixture::new().await;
    let metadata = "metadata: {annotations: {gateway.podium.dev/service-type: LoadBalancer}}";
    rig.apply(
        "GatewayClass",
        "podium",
        &format!("{{{metadata}, spec: {{controllerName: podium.dev/gateway}}}}"),
    );
    let http = "{name: http, port: 80, protocol: HTTP}";
    rig.gateway("gate", http);
    rig.gateway("second", http);
    rig.rules("{=> v1}");
    let services = |rig: &Fixture| rig.objects.list(&SERVICES, Some("kube-system"));
    let [first, second] =
        [0, 1].map(|at| services(&rig)[at]["spec"]["ports"][0]["targetPort"].clone());
    rig.expect(&format!("http://a.org:{first}/ -> v1\n http://a.org:{second}/ -> 404")).await;

    rig.gateway("gate", &format!("{{name: dns, port: 53, protocol: UDP}}, {http}"));
    assert_eq!(rig.listener(0), "fine");
    let response = rig.ask(&format!("http://a.org:{first}/")).await.expect("a response");
    assert!(response.text.contains("x-forwarded-port: 80\n"), "{response:?}");

    rig.delete("Gateway", "second");
    assert_eq!(services(&rig).len(), 1);
}

#[tokio::test]
async fn class_with_its_own_address_is_served_only_through_its_service() {
    let mut rig = Fixture::new().await;
    let class = |more: &str| {
        format!(
            "{{metadata: {{annotations: {{podium.dev/address-pool: lan, {more}}}}}, spec: {{controller: podium.dev/gateway}}}}"
        )
    };
    rig.secret("other/wildcard", "a.org");
    rig.apply("IngressClass", "internal", &class("gateway.podium.dev/default-certificate: other/wildcard, gateway.podium.dev/denied-user-agents: '*Bot*, wget'"));
    rig.apply("Ingress", "private", &ingress("a.org", "v1", "ingressClassName: internal"));
    let service = rig.objects.list(&SERVICES, Some("kube-system")).remove(0);
    assert_eq!(service["spec"]["allocateLoadBalancerNodePorts"], false);
    let [plain, secure] = [0, 1].map(|index| &service["spec"]["ports"][index]["targetPort"]);
    rig.expect(&format!("http://a.org/ -> nobody\n http://a.org:{plain}/ -> nobody")).await;
    assert_eq!(rig.notices[0].reason, "AddressNotAssigned");

    let slice = serde_json::json!({"endpoints": [{"addresses": [rig.address]}]});
    rig.objects.put(key("EndpointSlice", "kube-system/gateway-class-internal-nodes-ipv4"), slice);
    rig.apply("Ingress", "public", &ingress("a.org", "v2", ""));
    rig.expect(&format!("http://a.org/ -> v2\n http://a.org:{plain}/ -> v1\n https://a.org:{secure}/ -> v1\n https://a.org/ -> nobody")).await;
    for (agent, expected) in [("robots", "403"), ("Wget", "403"), ("wget/2", "v1")] {
        rig.expect(&format!("http://a.org:{plain}/ user-agent={agent} -> {expected}")).await;
    }
    rig.apply("IngressClass", "internal", &class("gateway.podium.dev/source-range: 10.0.0.0/8"));
    rig.expect(&format!("http://a.org/ -> v2\n http://a.org:{plain}/ -> nobody")).await;
}
