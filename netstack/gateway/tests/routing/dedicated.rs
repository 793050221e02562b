//! Tests of Gateways and IngressClasses that have their own address.

use podium_gateway_routes::Cluster as _;
use podium_types::kind::resources::SERVICES;
use serde_json::{Value, json};

use crate::cluster::key;
use crate::fixture::{Fixture, conditions};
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
    let closed = services(&rig)[0]["spec"]["ports"][0]["targetPort"].clone();
    rig.expect(&format!("http://a.org:{closed}/ -> nobody")).await;
    let [first, second] =
        ["gateway-infra--gate", "gateway-infra--second"].map(|name| rig.expose(name)[&80]);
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

const SERVICE: &str = "kube-system/gateway-infra--gate";

fn apply_class(rig: &mut Fixture, annotations: &str) {
    rig.apply("GatewayClass", "podium", &format!("{{metadata: {{annotations: {{{annotations}}}}}, spec: {{controllerName: podium.dev/gateway}}}}"));
}

fn apply_gateway(rig: &mut Fixture, fields: &str) {
    rig.apply("Gateway", "gate", &format!("{{spec: {{gatewayClassName: podium, listeners: [{{name: http, port: 80, protocol: HTTP}}], {fields}}}}}"));
}

fn read_service(rig: &Fixture) -> Value {
    rig.objects.all[&key("Service", SERVICE)].clone()
}

fn assign(rig: &mut Fixture, service: &str, address: &str) {
    let service = rig.objects.all.get_mut(&key("Service", service)).unwrap();
    service["status"] = json!({"loadBalancer": {"ingress": [{"ip": address}]}});
    rig.settle();
}

#[tokio::test]
async fn gateway_gets_a_service_with_what_it_requests_and_leaves_the_node_addresses() {
    let rig = &mut Fixture::with_gateway().await;
    rig.rules("{=> v1}");
    rig.gateway("public", "{name: http, port: 80, protocol: HTTP}");
    apply_gateway(rig, "addresses: [{value: 192.0.2.7}], infrastructure: {labels: {zone: lan, gateway.podium.dev/serves: 'true'},
        annotations: {external-dns.alpha.kubernetes.io/hostname: lan.test, gateway.podium.dev/created-for: IngressClass/a}}");
    let service = read_service(rig);
    let annotations = &service["metadata"]["annotations"];
    assert_eq!(annotations["podium.dev/addresses"], "192.0.2.7");
    assert_eq!(annotations["external-dns.alpha.kubernetes.io/hostname"], "lan.test");
    assert_eq!(annotations["gateway.podium.dev/created-for"], "Gateway/infra/gate");
    assert_eq!(service["metadata"]["labels"], json!({"zone": "lan"}));
    assert_eq!(service["spec"]["allocateLoadBalancerNodePorts"], false);
    assert_eq!(conditions(rig.status("Gateway", "gate")), "Programmed:AddressNotUsable");
    let port = rig.expose("gateway-infra--gate")[&80];
    rig.expect(&format!("http://a.org/ -> 404\n http://a.org:{port}/ -> v1")).await;

    let stored = rig.objects.all.get_mut(&key("Service", SERVICE)).unwrap();
    stored["metadata"]["annotations"]["note"] = json!("an administrator's");
    apply_gateway(rig, "infrastructure: {annotations: {lbipam.cilium.io/ips: 192.0.2.8}}");
    let service = read_service(rig);
    let names = service["metadata"]["annotations"].as_object().unwrap().keys();
    let names: Vec<_> = names.filter(|name| !name.starts_with("gateway.podium.dev/")).collect();
    assert_eq!(names, ["lbipam.cilium.io/ips", "note"]);
    assert_eq!(service["metadata"]["labels"], json!({}));
    assert!(
        rig.status("Gateway", "gate")["conditions"][0]["message"]
            .as_str()
            .unwrap()
            .ends_with("192.0.2.8 is not in any AddressPool")
    );
    assign(rig, SERVICE, "192.0.2.8");
    assert_eq!(conditions(rig.status("Gateway", "gate")), "fine");
}

#[tokio::test]
async fn request_that_cannot_be_met_closes_the_gateway_and_keeps_its_address() {
    let rig = &mut Fixture::new().await;
    let class = "podium.dev/address-pool: lan, gateway.podium.dev/source-ranges: 10.0.0.0/8";
    apply_class(rig, class);
    apply_gateway(
        rig,
        "infrastructure: {annotations: {gateway.podium.dev/source-ranges: 10.1.0.0/16}}",
    );
    rig.rules("{=> v1}");
    assign(rig, SERVICE, "192.0.2.7");
    let port = rig.expose("gateway-infra--gate")[&80];
    let before = read_service(rig);
    assert_eq!(before["spec"]["loadBalancerSourceRanges"], json!(["10.1.0.0/16"]));
    let annotated = |annotation: &str| format!("infrastructure: {{annotations: {{{annotation}}}}}");
    for (class, fields, cause) in [
        (class, annotated("podium.dev/address-pool: wan"), "cannot override"),
        (class, annotated("metallb.io/address-pool: wan"), "cannot override"),
        (class, annotated("gateway.podium.dev/source-ranges: 0.0.0.0/0"), "cannot override"),
        (
            class,
            annotated("service.beta.kubernetes.io/load-balancer-source-ranges: 0.0.0.0/0"),
            "cannot override",
        ),
        (class, annotated("podium.dev/adresses: 192.0.2.9"), "podium.dev/adresses is not one of"),
        (
            class,
            annotated("metallb.io/loadBalancerIPs: 192.0.2.9/32"),
            "192.0.2.9/32 is not an IP address",
        ),
        (class, "addresses: [{type: Hostname, value: a.org}]".to_owned(), "spec.addresses[0]"),
        (
            class,
            "addresses: [{value: 192.0.2.1}, {value: 192.0.2.2}]".to_owned(),
            "spec.addresses[1]",
        ),
        (
            "gateway.podium.dev/service-type: ClusterIP",
            "addresses: [{value: 192.0.2.1}]".to_owned(),
            "is ClusterIP",
        ),
        ("gateway.podium.dev/servicetype: LoadBalancer", String::new(), "servicetype"),
        ("gateway.podium.dev/service-type: Balancer", String::new(), "must be LoadBalancer"),
    ] {
        apply_gateway(rig, "addresses: [{type: NamedAddress, value: a}]");
        apply_class(rig, class);
        apply_gateway(rig, &fields);
        let accepted = &rig.status("Gateway", "gate")["conditions"][0];
        assert!(
            accepted["status"] == "False" && accepted["message"].as_str().unwrap().contains(cause),
            "{fields}: {accepted}"
        );
        assert!(rig.list_warnings("Gateway", "gate")[0].contains(cause));
        assert_eq!(rig.route_conditions("HTTPRoute", "route"), "Accepted:NoMatchingParent");
        assert!(rig.proxy.is_unused(), "{fields}");
        assert_eq!(
            read_service(rig)["metadata"]["annotations"]["podium.dev/previous-addresses"],
            "192.0.2.7"
        );
    }
    apply_class(rig, class);
    apply_gateway(rig, "");
    rig.expect(&format!("http://a.org:{port}/ -> v1")).await;
}

#[tokio::test]
async fn recreated_gateway_gets_its_service_and_address_back() {
    let rig = &mut Fixture::new().await;
    // Release 0.4.0 names the Service after the Gateway's UID.
    let old_service = "kube-system/gateway-1234";
    rig.objects.put(key("Service", old_service), json!({
        "metadata": {"annotations": {"gateway.podium.dev/created-for": "Gateway/infra/gate", "podium.dev/addresses": "192.0.2.7"}},
        "spec": {"type": "LoadBalancer", "loadBalancerSourceRanges": ["192.0.2.0/24"], "ports": [{"port": 80, "targetPort": 61_234}]},
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}},
    }));
    let gateway = json!({"spec": {"gatewayClassName": "podium", "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}]}});
    rig.objects.put(key("Gateway", "gate"), gateway);
    apply_class(rig, "gateway.podium.dev/service-type: LoadBalancer");
    let read = |rig: &Fixture| match rig.objects.list(&SERVICES, Some("kube-system")).as_slice() {
        [only] => only.clone(),
        all => panic!("{all:?}"),
    };
    let service = read(rig);
    assert_eq!(
        (&service["metadata"]["name"], &service["spec"]["ports"][0]["targetPort"]),
        (&json!("gateway-1234"), &json!(61_234))
    );
    assert_eq!(service["metadata"]["annotations"]["podium.dev/addresses"], "192.0.2.7");
    assert!(service["spec"]["allocateLoadBalancerNodePorts"].is_null());

    rig.delete("Gateway", "gate");
    assert_eq!(
        (&read(rig)["spec"]["type"], &read(rig)["spec"]["ports"][0]["targetPort"]),
        (&json!("ClusterIP"), &json!(9))
    );
    rig.objects.all.get_mut(&key("Service", old_service)).unwrap()["status"] = json!({});
    apply_gateway(rig, "");
    let service = read(rig);
    assert_eq!(
        (&service["metadata"]["name"], &service["spec"]["type"]),
        (&json!("gateway-1234"), &json!("LoadBalancer"))
    );
    assert_eq!(service["metadata"]["annotations"]["podium.dev/previous-addresses"], "192.0.2.7");
    assert_eq!(service["spec"]["loadBalancerSourceRanges"], json!(["192.0.2.0/24"]));
}

#[tokio::test]
async fn private_gateway_on_the_node_addresses_gets_a_warning_whose_advice_moves_it() {
    let rig = &mut Fixture::new().await;
    rig.gateway("internal", "{name: http, port: 80, protocol: HTTP}");
    let warning = rig.list_warnings("Gateway", "internal").remove(0);
    let advised = warning.rsplit(' ').next().unwrap().split_once('=').unwrap();
    for (name, value) in [advised, ("networking.istio.io/service-type", "ClusterIP")] {
        let gateway = rig.objects.all.get_mut(&key("Gateway", "internal")).unwrap();
        gateway["metadata"]["annotations"] = json!({name: value});
        rig.settle();
        assert_eq!(
            rig.objects.all[&key("Service", "kube-system/gateway-infra--internal")]["spec"]["type"],
            value
        );
        assert_eq!(rig.list_warnings("Gateway", "internal"), [""; 0]);
    }
}

#[tokio::test]
async fn class_redirects_its_http_listeners_to_https() {
    let rig = &mut Fixture::new().await;
    apply_class(rig, "gateway.podium.dev/https-only: 'true'");
    rig.secret("tls", "a.org");
    rig.gateway("gate", "{name: http, port: 80, protocol: HTTP}, {name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: tls}]}}");
    rig.rules("{=> v1}");
    rig.expect("http://a.org/ -> 308\n https://a.org/ -> v1").await;
    let solver = "matches: [{path: {type: Exact, value: /.well-known/acme-challenge/t}}, {path: {value: /other}}]";
    rig.rules(&format!("{{{solver}, backendRefs: [{{name: v2, port: 8080}}]}}"));
    rig.expect("http://a.org/.well-known/acme-challenge/t -> v2\n http://a.org/other -> 308").await;
    let only_https = "parentRefs: [{name: gate, sectionName: https}], hostnames: [a.org]";
    let rules = "rules: [{backendRefs: [{name: v2, port: 8080}]}]";
    rig.apply("HTTPRoute", "route", &format!("{{spec: {{{only_https}, {rules}}}}}"));
    rig.expect("http://a.org/x -> 308\n https://a.org/x -> v2\n http://b.org/ -> 404").await;
}
