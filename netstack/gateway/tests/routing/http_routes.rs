//! HTTPRoute tests, named after the Gateway API conformance tests.

use crate::cluster::key;
use crate::fixture::{Fixture, responder, with_timeout};

const KIND: &str = "HTTPRoute";
const FOREIGN: &str = "backendRefs: [{name: web, namespace: other, port: 8080}]";

async fn with(rules: &str) -> Fixture {
    let mut rig = Fixture::with_gateway().await;
    rig.rules(rules);
    rig
}

async fn with_filter(prefix: &str, filter: &str) -> Fixture {
    with(&format!("{{matches: [{{path: {{value: {prefix}}}}}], filters: [{{{filter}}}], => v1}}"))
        .await
}

#[tokio::test]
async fn http_route_simple_same_namespace_is_accepted_and_served() {
    let rig = with("{=> v1}").await;
    assert_eq!(rig.route_conditions(KIND, "route"), "fine");
    rig.expect("http://any.org/ -> v1\n http://192.0.2.1:80/a?b -> v1").await;
}

#[tokio::test]
async fn http_route_cross_namespace_attaches_only_from_selected_namespaces() {
    let mut rig = Fixture::new().await;
    let from = "{namespaces: {from: Selector, selector: {matchLabels: {team: web}}}}";
    rig.gateway(
        "gate",
        &format!("{{name: http, port: 80, protocol: HTTP, allowedRoutes: {from}}}"),
    );
    rig.apply("Namespace", "other", "{metadata: {labels: {team: odd}}}");
    rig.route(KIND, "other/route", "", "rules: [{=> web}]");
    assert_eq!(rig.route_conditions(KIND, "other/route"), "Accepted:NotAllowedByListeners");
    rig.apply("Namespace", "other", "{metadata: {labels: {team: web}}}");
    rig.expect("http://a.org/ -> other/web").await;
}

#[tokio::test]
async fn http_route_invalid_cross_namespace_parent_ref_is_not_accepted() {
    let mut rig = Fixture::with_gateway().await;
    rig.route(KIND, "other/route", "", "rules: [{=> web}]");
    assert_eq!(rig.route_conditions(KIND, "other/route"), "Accepted:NotAllowedByListeners");
    rig.expect("http://a.org/ -> nobody").await;
}

#[tokio::test]
async fn http_route_disallowed_kind_is_not_accepted() {
    let mut rig = Fixture::new().await;
    rig.gateway("gate", "{name: tls, port: 443, protocol: TLS, tls: {mode: Passthrough}}");
    rig.rules("{=> v1}");
    assert_eq!(rig.route_conditions(KIND, "route"), "Accepted:NotAllowedByListeners");
}

#[tokio::test]
async fn http_route_invalid_parent_ref_not_matching_section_name_is_not_accepted() {
    let mut rig = Fixture::with_gateway().await;
    for parent in ["sectionName: odd", "port: 81"] {
        rig.route(KIND, "route", parent, "rules: [{=> v1}]");
        assert_eq!(rig.route_conditions(KIND, "route"), "Accepted:NoMatchingParent");
    }
}

#[tokio::test]
async fn http_route_exact_path_matching_rejects_any_other_path() {
    let rig = with("{matches: [{path: {type: Exact, value: /one}}], => v1}, {matches: [{path: {type: Exact, value: /two}}], => v2}").await;
    rig.expect("http://a/one -> v1\n http://a/two?x -> v2\n http://a/two/ -> 404\n http://a/Two -> 404\n http://a/ -> 404").await;
}

#[tokio::test]
async fn http_route_header_matching_prefers_the_rule_with_more_headers() {
    let rig = with(
        "{matches: [{headers: [{name: Version, value: one}]}], => v1},
         {matches: [{headers: [{name: version, value: one}, {name: color, value: red}]}], => v2},
         {matches: [{headers: [{name: color, value: blue}]}, {headers: [{name: color, type: RegularExpression, value: 'gr.+'}]}], => v3}",
    );
    let lines = "http://a/ version=one -> v1\n http://a/ version=one color=red -> v2\n http://a/ color=blue -> v3
        http://a/ color=green -> v3\n http://a/ color=red -> 404\n http://a/ version=one connection=version -> 404";
    rig.await.expect(lines).await;
}

#[tokio::test]
async fn http_route_matching_prefers_the_longest_path_prefix_over_headers() {
    let rig = with(
        "{matches: [{path: {value: /}}, {headers: [{name: version, value: one}]}], => v1},
         {matches: [{path: {value: /v2/}}, {headers: [{name: version, value: two}]}], => v2}",
    );
    let lines = "http://a/ -> v1\n http://a/v2 -> v2\n http://a/v2/x -> v2\n http://a/v2x -> v1\n http://a/ version=two -> v2
        http://a/v2 version=one -> v2";
    rig.await.expect(lines).await;
}

#[tokio::test]
async fn http_route_matching_across_routes_prefers_the_longer_path_then_the_older_route() {
    let mut rig = Fixture::with_gateway().await;
    rig.route(KIND, "older", "", "hostnames: [a.org, b.org], rules: [{=> v1}]");
    rig.route(
        KIND,
        "newer",
        "",
        "hostnames: [a.org], rules: [{matches: [{path: {value: /v2}}], => v2}, {=> v3}]",
    );
    rig.expect("http://a.org/ -> v1\n http://a.org/v2 -> v2\n http://b.org/v2 -> v1\n http://A.org.:80/v2 -> v2").await;
}

#[tokio::test]
async fn http_route_path_match_order_is_exact_then_regex_then_longest_prefix() {
    let rig = with(
        "{matches: [{path: {value: /m}}], => v1}, {matches: [{path: {value: /m/long}}], => v2},
         {matches: [{path: {type: RegularExpression, value: '/m/long/\\d+'}}], => v1}, {matches: [{path: {type: Exact, value: /m}}], => v3}",
    );
    rig.await.expect("http://a/m -> v3\n http://a/m/x -> v1\n http://a/m/long/x -> v2\n http://a/m/long/12 -> v1").await;
}

#[tokio::test]
async fn http_route_method_and_query_param_matching_prefers_the_method_match() {
    let rig = with(
        "{matches: [{queryParams: [{name: q, value: a b}]}], => v1}, {matches: [{method: POST}], => v2}",
    );
    let lines = "http://a/?x&q=a+b -> v1\n http://a/?q=a%20b -> v1\n http://a/?q=c&q=a+b -> 404\n POST http://a/?q=a+b -> v2";
    rig.await.expect(lines).await;
}

#[tokio::test]
async fn http_route_hostname_intersection_serves_only_hosts_that_the_listener_also_matches() {
    let mut rig = Fixture::new().await;
    rig.gateway("gate", "{name: a, hostname: x.a.org, port: 80, protocol: HTTP}, {name: b, hostname: '*.b.org', port: 80, protocol: HTTP}");
    rig.route(KIND, "wider", "", "hostnames: ['*.a.org', odd.org], rules: [{=> v1}]");
    rig.route(KIND, "narrower", "", "hostnames: [b.org, x.b.org, x.y.b.org], rules: [{=> v2}]");
    rig.route(KIND, "apart", "", "hostnames: [b.org, y.a.org], rules: [{=> v3}]");
    assert_eq!(rig.route_conditions(KIND, "apart"), "Accepted:NoMatchingListenerHostname");
    let lines = "http://x.a.org/ -> v1\n http://y.a.org/ -> 404\n http://odd.org/ -> 404\n http://x.b.org/ -> v2
        http://x.y.b.org/ -> v2\n http://b.org/ -> 404\n http://y.b.org/ -> 404";
    rig.expect(lines).await;
}

#[tokio::test]
async fn http_route_listener_hostname_matching_prefers_the_most_specific_listener() {
    let mut rig = Fixture::new().await;
    rig.gateway("gate", "{name: a, hostname: x.a.org, port: 80, protocol: HTTP}, {name: b, hostname: '*.a.org', port: 80, protocol: HTTP}");
    rig.route(KIND, "a", "sectionName: a", "rules: [{=> v1}]");
    rig.route(KIND, "b", "sectionName: b", "rules: [{=> v2}]");
    rig.expect("http://x.a.org/ -> v1\n http://y.a.org/ -> v2\n http://z.y.a.org/ -> v2\n http://a.org/ -> 404").await;
}

#[tokio::test]
async fn http_route_https_listener_is_selected_by_sni_and_rejects_misdirected_requests() {
    let mut rig = Fixture::new().await;
    rig.secret("a", "a.org odd.org");
    rig.secret("b", "b.org");
    rig.secret("c", "c.org");
    rig.gateway(
        "gate",
        "{name: all, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: a}, {name: c}]}},
         {name: b, hostname: b.org, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: b}]}}",
    );
    rig.route(KIND, "a", "", "hostnames: [a.org, c.org], rules: [{=> v1}]");
    rig.route(KIND, "b", "sectionName: b", "rules: [{=> v2}]");
    rig.expect("https://a.org/ -> v1\n https://b.org/ -> v2\n https://c.org/ -> v1\n https://odd.org/ -> 404").await;
    let mut connection = rig.connect("https://a.org/", true).await.expect("connected");
    assert_eq!(responder(connection.ask("https://c.org/", "").await), "v1");
    assert_eq!(responder(connection.ask("https://b.org/", "").await), "421");
}

#[tokio::test]
async fn http_route_invalid_backend_ref_unknown_kind_returns_500() {
    let rig = with("{backendRefs: [{group: odd.org, kind: Odd, name: v1, port: 8080}]}").await;
    assert_eq!(rig.route_conditions(KIND, "route"), "ResolvedRefs:InvalidKind");
    rig.expect("http://a/ -> 500").await;
}

#[tokio::test]
async fn http_route_invalid_non_existent_backend_ref_returns_500() {
    let rig = with("{backendRefs: [{name: none, port: 8080}, {name: v1, port: 1}]}").await;
    assert_eq!(rig.route_conditions(KIND, "route"), "ResolvedRefs:BackendNotFound");
    rig.expect("http://a/ -> 500\n http://a/ -> 500").await;
}

#[tokio::test]
async fn http_route_invalid_cross_namespace_backend_ref_returns_500() {
    let rig = with(&format!("{{{FOREIGN}}}")).await;
    assert_eq!(rig.route_conditions(KIND, "route"), "ResolvedRefs:RefNotPermitted");
    rig.expect("http://a/ -> 500").await;
}

#[tokio::test]
async fn http_route_invalid_reference_grant_returns_500() {
    let mut rig = with(&format!("{{{FOREIGN}}}")).await;
    for (from, to) in
        [("GRPCRoute", "kind: Service"), (KIND, "kind: Secret"), (KIND, "kind: Service, name: odd")]
    {
        rig.grant(from, to);
        rig.expect("http://a/ -> 500").await;
    }
}

#[tokio::test]
async fn http_route_reference_grant_allows_a_cross_namespace_backend_until_deleted() {
    let mut rig = with(&format!("{{{FOREIGN}}}")).await;
    rig.grant(KIND, "kind: Service, name: web");
    rig.expect("http://a/ -> other/web").await;
    rig.delete("ReferenceGrant", "other/grant");
    rig.expect("http://a/ -> 500").await;
}

#[tokio::test]
async fn http_route_partially_invalid_via_invalid_reference_grant_still_serves_its_valid_rules() {
    let rig = with(&format!("{{matches: [{{path: {{value: /v2}}}}], {FOREIGN}}}, {{=> v1}}")).await;
    assert_eq!(rig.route_conditions(KIND, "route"), "ResolvedRefs:RefNotPermitted");
    rig.expect("http://a/v2 -> 500\n http://a/ -> v1").await;
}

#[tokio::test]
async fn http_route_observed_generation_bump_is_reflected_in_status() {
    let mut rig = with("{=> v1}").await;
    rig.rules("{=> v2}");
    let conditions = &rig.status(KIND, "route")["parents"][0]["conditions"];
    assert_eq!(
        [&conditions[0]["observedGeneration"], &conditions[1]["observedGeneration"]],
        [2, 2]
    );
}

#[tokio::test]
async fn http_route_redirect_host_and_status_set_the_location_and_status_code() {
    for (redirect, status, location) in [
        ("hostname: b.org", 302, "http://b.org/old/x?q"),
        ("hostname: b.org, statusCode: 301", 301, "http://b.org/old/x?q"),
        ("scheme: https", 302, "https://a.org/old/x?q"),
        (
            "port: 81, path: {type: ReplacePrefixMatch, replacePrefixMatch: /new}",
            302,
            "http://a.org:81/new/x?q",
        ),
    ] {
        let rig =
            with_filter("/old", &format!("type: RequestRedirect, requestRedirect: {{{redirect}}}"))
                .await;
        let answer = rig.ask("http://a.org/old/x?q").await.expect("an answer");
        assert_eq!(
            (answer.status, answer.headers["location"].as_bytes()),
            (status, location.as_bytes())
        );
    }
}

#[tokio::test]
async fn http_route_request_header_modifier_sets_adds_and_removes_headers() {
    let edits =
        "{set: [{name: X-Set, value: new}], add: [{name: X-Add, value: new}], remove: [X-Gone]}";
    let rig =
        with_filter("/", &format!("type: RequestHeaderModifier, requestHeaderModifier: {edits}"))
            .await;
    let text = rig.ask("http://a/ x-set=old x-add=old x-gone=old").await.expect("an answer").text;
    assert!(text.contains("x-set: new\n") && text.contains("x-add: old\nx-add: new\n"), "{text}");
    assert!(!text.contains("x-set: old") && !text.contains("x-gone"), "{text}");
}

#[tokio::test]
async fn http_route_response_header_modifier_replaces_a_header() {
    let filter = "type: ResponseHeaderModifier, responseHeaderModifier: {set: [{name: Backend, value: hidden}]}";
    with_filter("/", filter).await.expect("http://a/ -> hidden").await;
}

#[tokio::test]
async fn http_route_rewrite_host_and_path_change_the_request_sent_to_the_backend() {
    let rewrite = "{hostname: b.org, path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}";
    let rig = with_filter("/old", &format!("type: URLRewrite, urlRewrite: {rewrite}")).await;
    let text = rig.ask("http://a.org/old/x?q").await.expect("an answer").text;
    assert!(text.starts_with("GET /x?q ") && text.contains("\nhost: b.org\n"), "{text}");
    assert!(text.contains("x-forwarded-host: a.org\n"), "{text}");
}

#[tokio::test]
async fn http_route_request_mirror_copies_the_request_to_a_second_backend() {
    let rig = with_filter(
        "/",
        "type: RequestMirror, requestMirror: {backendRef: {name: v2, port: 8080}}",
    )
    .await;
    let mut connection = rig.connect("http://a/", false).await.expect("connected");
    let answer = connection.ask("POST http://a/x", "the body").await.expect("an answer");
    let mut mirror = rig.seen["v2"].clone();
    let seen =
        with_timeout(mirror.wait_for(|seen| !seen.requests.is_empty())).await.expect("a copy");
    assert!(answer.text.ends_with("the body") && answer.headers["backend"] == "v1");
    assert_eq!(seen.requests, [answer.text]);
}

#[tokio::test]
async fn http_route_timeout_request_returns_504_and_zero_disables_it() {
    let rig = with(
        "{matches: [{path: {value: /never}}], timeouts: {request: 50ms}, => v1}, {timeouts: {request: 0s}, => v2}",
    );
    rig.await.expect("http://a/never -> 504\n http://a/ -> v2").await;
}

#[tokio::test]
async fn http_route_service_types_include_headless_but_not_external_name() {
    let mut rig = with("{=> v1}").await;
    rig.apply("Service", "v1", "{spec: {clusterIP: None, ports: [{name: web, port: 8080}]}}");
    rig.expect("http://a/ -> v1").await;
    let slice = rig.objects.all.get_mut(&key("EndpointSlice", "v1")).expect("a slice");
    slice["endpoints"][0]["conditions"]["ready"] = false.into();
    rig.settle();
    rig.expect("http://a/ -> 503").await;
    rig.apply("Service", "v1", "{spec: {type: ExternalName, ports: [{name: web, port: 8080}]}}");
    assert_eq!(rig.route_conditions(KIND, "route"), "ResolvedRefs:BackendNotFound");
}

#[tokio::test]
async fn http_route_weight_splits_requests_proportionally() {
    let rig = with(
        "{backendRefs: [{name: v1, port: 8080, weight: 70}, {name: v2, port: 8080, weight: 30}, {name: v3, port: 8080, weight: 0}]}",
    );
    assert_eq!(rig.await.shares("http://a/").await, "v1:70 v2:30");
}

#[tokio::test]
async fn unsupported_route_reports_a_condition() {
    let mut rig = with_filter("/", "type: ExtensionRef, extensionRef: {kind: Login}").await;
    assert_eq!(rig.route_conditions(KIND, "route"), "ResolvedRefs:InvalidKind");
    rig.expect("http://a/ -> 500").await;
    for rule in [
        "filters: [{type: LaterFilter}]",
        "filters: [{type: URLRewrite}]",
        "filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: Content-Length, value: '0'}]}}]",
        "matches: [{path: {type: RegularExpression, value: '('}}]",
        "timeouts: {request: soon}",
    ] {
        rig.rules(&format!("{{{rule}, => v1}}"));
        assert_eq!(rig.route_conditions(KIND, "route"), "Accepted:UnsupportedValue", "{rule}");
        assert!(rig.proxy.is_unused());
    }
}

#[tokio::test]
async fn http_route_tolerates_nulls_and_is_rejected_for_wrong_types() {
    let mut rig =
        with("{matches: null, filters: null, timeouts: {request: null}, future: 1, => v1}").await;
    rig.expect("http://a.org/ -> v1").await;
    for spec in ["rules: [{matches: {path: /a}, => v1}]", "hostnames: a.org, rules: [{=> v1}]"] {
        rig.route(KIND, "route", "", spec);
        assert_eq!(rig.route_conditions(KIND, "route"), "Accepted:UnsupportedValue", "{spec}");
        assert!(rig.proxy.is_unused());
    }
}

#[tokio::test]
async fn request_filter_removes_all_spellings_of_a_header() {
    let mut rig = Fixture::with_gateway().await;
    let modifier = "{remove: [X-Auth-User], set: [{name: X-Role, value: guest}]}";
    rig.rules(&format!(
        "{{=> v1, filters: [{{type: RequestHeaderModifier, requestHeaderModifier: {modifier}}}]}}"
    ));
    let text = rig.ask("http://a.org/ x_auth_user=forged x_role=forged").await.unwrap().text;
    assert!(!text.contains("forged") && text.contains("x-role: guest"), "{text}");
}

#[tokio::test]
async fn port_with_the_app_protocol_https_gets_tls() {
    let mut rig = Fixture::with_gateway().await;
    rig.service("v1", Some("any.test")).await;
    rig.apply("Service", "v1", "{spec: {ports: [{name: web, port: 8080, appProtocol: https}]}}");
    rig.rules("{=> v1}");
    rig.expect("http://a.org/ -> v1").await;
}

#[tokio::test]
async fn listener_is_served_while_one_of_its_certificates_is_usable() {
    let mut rig = Fixture::new().await;
    rig.secret("tls", "a.org");
    rig.secret("mismatched", "a.org");
    let other_key =
        rig.objects.all[&crate::cluster::key("Secret", "tls")]["data"]["tls.key"].clone();
    let mut mismatched = rig.objects.all[&crate::cluster::key("Secret", "mismatched")].clone();
    mismatched["data"]["tls.key"] = other_key;
    rig.objects.put(crate::cluster::key("Secret", "mismatched"), mismatched);
    rig.gateway("gate", "{name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: absent}, {name: mismatched}, {name: tls}]}}");
    rig.rules("{=> v1}");
    rig.expect("https://a.org/ -> v1").await;
    assert_eq!(rig.listener(0), "ResolvedRefs:InvalidCertificateRef");
    assert_eq!(
        rig.list_warnings("Gateway", "gate"),
        ["invalid TLS Secret infra/mismatched: tls.key is not the key of tls.crt"]
    );
}
