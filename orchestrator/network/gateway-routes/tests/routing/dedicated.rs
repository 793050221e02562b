//! Tests of Gateways that have their own address.

use podium_gateway_routes::Cluster as _;
use podium_types::kind::resources::SERVICES;

use crate::fixture::Fixture;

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
