//! Tests of what an import selects, changes and reports.

use podium_restore::{Objects, RestoreError, State};
use podium_types::{GroupResource, object};
use serde_json::{Value, json};

use crate::findings::Findings;
use crate::source::Contents;
use crate::{ImportChoices, adapt_and_check, earlier, system_workload};

const BUILT_IN: &str =
    "ingressclasses.networking.k8s.io /podium: {spec: {controller: podium.dev/gateway},
  metadata: {annotations: {ingressclass.kubernetes.io/is-default-class: 'true'}}}";
const INGRESS: &str = "ingresses.networking.k8s.io shop/web: {spec: {ingressClassName: nginx}}";
const NGINX: &str = "deployments.apps edge/nginx: {kind: Deployment, spec: {template: {metadata: {labels: {app: nginx}},
  spec: {containers: [{image: ingress-nginx/controller, args: ['--configmap=$(POD_NAMESPACE)/settings']}]}}}}";
const ROUTE: &str = "httproutes.gateway.networking.k8s.io shop/web: {kind: HTTPRoute, spec: {parentRefs: [{name: main, namespace: edge}]}}
gateways.gateway.networking.k8s.io edge/main: {kind: Gateway}";

/// Parses lines of the form `RESOURCE NAMESPACE/NAME: OBJECT`.
pub(crate) fn parse(text: &str) -> Objects {
    let objects: serde_json::Map<String, Value> =
        serde_saphyr::from_str(&format!("namespaces /shop: {{}}\n{text}")).unwrap();
    let complete = |(key, mut object): (String, Value)| {
        let [resource, namespace, name] = key.split([' ', '/']).collect::<Vec<_>>()[..] else {
            panic!("{key}")
        };
        let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
        object["metadata"]["namespace"] = json!(namespace);
        object["metadata"]["name"] = json!(name);
        (object::key_of(GroupResource::named(group, plural), &object), object)
    };
    objects.into_iter().map(complete).collect()
}

/// Returns the imported objects by name, and the report.
pub(crate) fn import(source: &[&str], existing: &str) -> (Value, String) {
    import_with(source, existing, ImportChoices::default())
}

fn import_with(source: &[&str], existing: &str, choices: ImportChoices<'_>) -> (Value, String) {
    let all = parse(&source.join("\n"));
    let parts = system_workload::select(&all, "chosen").unwrap_or_default();
    let mut contents = Contents::select(all, &["shop".to_owned()], &parts);
    let mut findings = Findings::default();
    let existing = parse(&format!("{BUILT_IN}\n{existing}"));
    crate::cilium::translate_all(&mut contents, &existing, choices, &mut findings);
    let takeovers = adapt_and_check(&mut contents, &existing, choices, &mut findings);
    let refusals: Vec<String> =
        takeovers.iter().filter_map(|takeover| takeover.conclude(&mut findings)).collect();
    (
        contents.objects.into_iter().map(|(key, object)| (key.name, object)).collect(),
        findings.list_rows().map(|row| row.join(" ") + "\n").chain(refusals).collect(),
    )
}

#[test]
fn shared_claim_can_work_only_with_a_class_that_shares() {
    let replicated =
        "storageclasses.storage.k8s.io /replicated: {provisioner: replicated.podium.dev}
storageclasses.storage.k8s.io /local: {provisioner: local.podium.dev}";
    for (class, can_work) in [("longhorn", true), ("replicated", true), ("local", false)] {
        let claim = format!(
            "persistentvolumeclaims shop/media: {{spec: {{storageClassName: {class}, accessModes: [ReadWriteMany]}}}}"
        );
        let (_, report) = import(&[&claim], replicated);
        assert_eq!(!report.contains("several nodes"), can_work, "{class}: {report}");
    }
}

#[test]
fn lost_protection_is_found_in_any_namespace() {
    let cases: [&[&str]; 14] = [
        &[INGRESS, NGINX, "ciliumnetworkpolicies.cilium.io edge/lan: {kind: CiliumNetworkPolicy}"],
        &[
            INGRESS,
            NGINX,
            "services edge/nginx: {spec: {type: LoadBalancer, selector: {app: nginx}, ports: [{port: 443}]}}",
        ],
        &[
            INGRESS,
            NGINX,
            "networkpolicies.networking.k8s.io edge/tunnel: {spec: {podSelector: {}, ingress: [{from: [{namespaceSelector: {}}]}]}}",
        ],
        &[
            "ingresses.networking.k8s.io shop/web: &rules {spec: {rules: [{host: a.org}]}}",
            "ingresses.networking.k8s.io sso/login: *rules",
        ],
        &[
            "ingresses.networking.k8s.io shop/web: {spec: {rules: [{host: '*.a.org'}]}}",
            "ingresses.networking.k8s.io shop/admin: {metadata: {annotations: {nginx.ingress.kubernetes.io/server-alias: b.a.org}}, spec: {rules: [{host: c.org}]}}",
        ],
        &[INGRESS, NGINX, "configmaps edge/settings: {data: {server-snippet: 'deny all;'}}"],
        &[
            INGRESS,
            NGINX,
            "configmaps edge/settings: {data: {whitelist-source-range: 10.0.0.0/8, use-forwarded-headers: 'true'}}",
        ],
        &[
            INGRESS,
            NGINX,
            "networkpolicies.networking.k8s.io edge/lan: {spec: {podSelector: {}, ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8}}]}]}}",
        ],
        &[
            "ingresses.networking.k8s.io shop/web: {spec: {ingressClassName: traefik, rules: [{host: a.org}]}}",
            "ingressroutes.traefik.io shop/admin: {spec: {routes: [{match: 'Host(`a.org`) && PathPrefix(`/admin`)', middlewares: [{name: sso}]}]}}",
        ],
        &[
            "ingresses.networking.k8s.io shop/web: {}",
            "daemonsets.apps edge/traefik: {kind: DaemonSet, spec: {template: {spec: {containers: [{image: 'traefik:3', args: [--entryPoints.web.http.middlewares=sso]}]}}}}",
        ],
        &[
            "ingresses.networking.k8s.io shop/web: {spec: {ingressClassName: nginx-internal}}",
            "ingressclasses.networking.k8s.io /nginx-internal: {spec: {controller: k8s.io/ingress-nginx}}",
        ],
        &[
            ROUTE,
            "securitypolicies.gateway.envoyproxy.io edge/login: {spec: {targetRefs: [{kind: Gateway, name: main}]}}",
        ],
        &[
            "ciliumclusterwidenetworkpolicies.cilium.io /web: {kind: CiliumClusterwideNetworkPolicy}",
        ],
        &[
            "services shop/web: {metadata: {annotations: {networking.gke.io/load-balancer-type: Internal}}, spec: {type: LoadBalancer}}",
        ],
    ];
    for case in cases {
        assert!(import(case, "").1.contains("/web unprotected"), "{case:?}");
    }
    let harmless = [
        INGRESS,
        NGINX,
        ROUTE,
        "configmaps edge/settings: {data: {use-gzip: 'true', enable-modsecurity: 'false'}}",
        "securitypolicies.gateway.envoyproxy.io edge/login: {spec: {targetRefs: [{kind: Gateway, name: other}]}}",
        "ciliumnetworkpolicies.cilium.io blog/deny: {kind: CiliumNetworkPolicy}",
    ];
    assert!(!import(&harmless, "").1.contains("unprotected"));
}

#[test]
fn undecodable_object_counts_as_a_lost_protection() {
    let objects = [
        "services edge/nginx: {spec: {type: LoadBalancer, selector: {app: nginx}, loadBalancerSourceRanges: 10.0.0.0/8}}",
        "services shop/web: {spec: {type: [LoadBalancer]}}",
        "networkpolicies.networking.k8s.io edge/lan: {spec: {podSelector: {}, ingress: [{from: {ipBlock: {cidr: 10.0.0.0/8}}}]}}",
        "deployments.apps edge/other: {spec: {template: {spec: {containers: [{image: ingress-nginx/controller, ports: {hostIP: 10.0.0.1}}]}}}}",
    ];
    for object in objects {
        let controller = if object.starts_with("deployments") { "" } else { NGINX };
        let (_, report) = import(&[INGRESS, controller, object], "");
        let is_reported =
            |row: &str| row.contains("/web unprotected") && row.contains("cannot be decoded");
        assert!(report.lines().any(is_reported), "{object}: {report}");
    }
}

#[test]
fn policy_that_opens_both_http_ports_is_no_protection() {
    let controller = NGINX.replace(
        "args:",
        "ports: [{name: http, containerPort: 8080}, {name: https, containerPort: 8443}], args:",
    );
    for (ports, is_lost) in [
        ("[{port: 8080, protocol: TCP}, {port: https}]", false),
        ("[{port: 8080}]", true),
        ("[{port: 8080}, {port: 8443, protocol: UDP}]", true),
    ] {
        let policy = format!(
            "networkpolicies.networking.k8s.io edge/open: {{spec: {{podSelector: {{}}, addedLater: 1, policyTypes: null,
  ingress: [{{from: [{{ipBlock: {{cidr: 0.0.0.0/0}}}}], ports: {ports}}}]}}}}"
        );
        let (_, report) = import(&[INGRESS, &controller, &policy], "");
        assert_eq!(report.contains("unprotected"), is_lost, "{report}");
    }
}

#[test]
fn policy_with_an_invalid_or_absent_pod_selector_counts_as_a_lost_protection() {
    for selector in ["{matchExpressions: [{key: app, operator: AddedLater}]}", "nginx", "null"] {
        let policy = format!(
            "networkpolicies.networking.k8s.io edge/deny: {{spec: {{podSelector: {selector}}}}}"
        );
        let (_, report) = import(&[INGRESS, NGINX, &policy], "");
        assert!(
            report.contains("/web unprotected the gateway does not apply networkpolicy/deny"),
            "{selector}: {report}"
        );
    }
}

#[test]
fn undecodable_subject_is_removed() {
    let binding = "rolebindings.rbac.authorization.k8s.io shop/ci: {subjects: [{kind: ServiceAccount, namespace: [ops], name: ci}]}";
    let (objects, report) = import(&[binding], "");
    assert_eq!(objects["ci"]["subjects"], json!([]));
    assert!(report.contains("cannot be decoded"), "{report}");
}

#[test]
fn only_known_controllers_lose_their_classes_and_reclaim_policies_stay() {
    let (objects, report) = import(
        &[
            INGRESS,
            "ingresses.networking.k8s.io shop/admin: {}",
            "ingressclasses.networking.k8s.io /ts: {metadata: {annotations: {ingressclass.kubernetes.io/is-default-class: 'true'}}, spec: {controller: tailscale.com/ts-ingress}}",
            "persistentvolumeclaims shop/data: {spec: {storageClassName: safe}}",
            "storageclasses.storage.k8s.io /safe: {reclaimPolicy: Retain}",
        ],
        "",
    );
    assert_eq!(
        [
            &objects["nginx"]["spec"]["controller"],
            &objects["admin"]["spec"]["ingressClassName"],
            &objects["safe"]["reclaimPolicy"]
        ],
        ["podium.dev/gateway", "ts", "Retain"]
    );
    assert!(objects["ts"].is_null() && report.contains("ingressclass/ts not copied"), "{report}");
}

#[test]
fn nothing_is_granted_to_subjects_that_are_not_imported() {
    let (objects, report) = import(&[
        "clusterrolebindings.rbac.authorization.k8s.io /ci: {roleRef: {name: deploy}, subjects: [{kind: ServiceAccount, namespace: shop, name: ci},
  {kind: ServiceAccount, namespace: default, name: default}, {kind: User, name: ops}, {kind: Group, name: 'system:serviceaccounts'}]}",
        "clusterroles.rbac.authorization.k8s.io /deploy: {metadata: {labels: {rbac.authorization.k8s.io/aggregate-to-view: 'true'}}}",
    ], "namespaces /default: {}");
    assert_eq!(
        objects["ci"]["subjects"],
        json!([{"kind": "ServiceAccount", "namespace": "shop", "name": "ci"}])
    );
    assert_eq!(
        (object::labels(&objects["deploy"]).count(), report.matches(" changed ").count()),
        (0, 4),
        "{report}"
    );
}

#[test]
fn custom_object_needs_a_controller() {
    let sealed = ["sealedsecrets.bitnami.com shop/login: {}"];
    assert!(import(&sealed, "").1.contains("nothing acts on it"));
    let controller = "deployments.apps ops/unsealer: {spec: {template: {spec: {containers: []}}}}
clusterrolebindings.rbac.authorization.k8s.io /unsealer: {roleRef: {name: unsealer}, subjects: [{namespace: ops, name: default}]}
clusterroles.rbac.authorization.k8s.io /unsealer: {rules: [{apiGroups: [bitnami.com]}]}";
    assert_eq!(import(&sealed, controller).1, "");
}

#[test]
fn only_objects_from_the_same_source_become_obsolete() {
    let source = "namespaces /kube-system: {metadata: {uid: a}}
clusterrolebindings.rbac.authorization.k8s.io /shared: {subjects: [{namespace: blog}]}";
    let existing = parse("cronjobs.batch shop/deleted: {metadata: &same {annotations: {podium.dev/imported-from: a}}}
cronjobs.batch blog/elsewhere: {metadata: *same}
cronjobs.batch shop/merged: {metadata: {annotations: {podium.dev/imported-from: b}}}
cronjobs.batch shop/own: {}
clusterrolebindings.rbac.authorization.k8s.io /revoked: {metadata: *same, subjects: [{namespace: shop}]}
clusterrolebindings.rbac.authorization.k8s.io /shared: {metadata: *same, subjects: [{namespace: shop}, {namespace: blog}]}");
    let mut contents = Contents::select(parse(source), &["shop".to_owned()], &[].into());
    let mut findings = Findings::default();
    let obsolete = earlier::compare(&mut contents, &existing, &mut findings);
    assert_eq!(obsolete.values().map(object::name).collect::<Vec<_>>(), ["deleted", "revoked"]);
    assert!(contents.objects.keys().any(|key| key.name == "shared"));
    assert_eq!(findings.list_rows().count(), 4);
}

#[test]
fn binding_to_a_role_that_exists_only_here_is_not_copied() {
    let binding = "rolebindings.rbac.authorization.k8s.io shop/old: {roleRef: {kind: ClusterRole, name: reader}}";
    let (objects, report) =
        import(&[binding], "clusterroles.rbac.authorization.k8s.io /reader: {}");
    assert!(objects["old"].is_null() && report.contains("would grant more"), "{report}");
}

#[test]
fn settings_of_ingress_nginx_become_annotations_of_its_class() {
    let source = [
        INGRESS,
        NGINX,
        "configmaps edge/settings: {data: {global-auth-url: 'http://login', hsts-max-age: '60', hide-headers: Server, block-user-agents: 'a,~*Bots*'}}",
        "services edge/nginx: {spec: {type: LoadBalancer, selector: {app: nginx}, loadBalancerIP: 10.0.0.9, loadBalancerSourceRanges: [10.0.0.0/8]}}",
    ];
    let (objects, report) = import(&source, "");
    let expected = json!({
        "nginx.ingress.kubernetes.io/auth-url": "http://login",
        "gateway.podium.dev/response-headers": "Strict-Transport-Security: max-age=60; includeSubDomains\nServer:",
        "gateway.podium.dev/denied-user-agents": "a,*Bot*",
        "gateway.podium.dev/source-ranges": "10.0.0.0/8",
        "podium.dev/addresses": "10.0.0.9",
    });
    assert_eq!(objects["nginx"]["metadata"]["annotations"], expected);
    assert!(!report.contains("unprotected") && !report.contains("cannot"), "{report}");
    let (_, report) = import(
        &source,
        "ingressclasses.networking.k8s.io /nginx: {spec: {controller: podium.dev/gateway}}",
    );
    assert_eq!(report.matches("/web unprotected").count(), 4, "{report}");
    let (_, report) = import(
        &[INGRESS, NGINX, "configmaps edge/settings: {data: {enable-modsecurity: 'true'}}"],
        "",
    );
    assert!(report.contains("by adding edge to the command"), "{report}");
}

#[test]
fn controller_in_kube_system_brings_only_what_it_needs() {
    let source = "ingresses.networking.k8s.io shop/web: {}
ingressclasses.networking.k8s.io /class: {spec: {controller: traefik.io/ingress-controller}}
deployments.apps kube-system/chosen: {spec: {template: {spec: {serviceAccountName: account, containers: [{image: traefik}]}}}}
serviceaccounts kube-system/account: {}
clusterrolebindings.rbac.authorization.k8s.io /binding: {roleRef: {name: role}, subjects: [{kind: ServiceAccount, namespace: kube-system, name: account}]}
clusterroles.rbac.authorization.k8s.io /role: {rules: [{apiGroups: [traefik.io, '']}]}
customresourcedefinitions.apiextensions.k8s.io /middlewares.traefik.io: {}
middlewares.traefik.io kube-system/login: {spec: {basicAuth: {secret: users}}}
secrets kube-system/users: {}
secrets kube-system/node-password: {}";
    let (objects, report) = import(&[source], "");
    assert_eq!((objects.as_object().unwrap().len(), report.as_str()), (10, ""), "{objects}");
    assert!(objects["node-password"].is_null());
    assert_eq!(objects["class"]["spec"]["controller"], "traefik.io/ingress-controller");
}

#[test]
fn client_ca_of_another_namespace_is_copied_and_granted() {
    let source = "ingresses.networking.k8s.io shop/web: {metadata: {annotations: {nginx.ingress.kubernetes.io/auth-tls-secret: kube-system/ca,
  nginx.ingress.kubernetes.io/auth-secret: kube-system/token}}}
secrets kube-system/ca: {kind: Secret, data: {ca.crt: YQ==}}
secrets kube-system/token: {kind: Secret, data: {token: YQ==}}";
    let (objects, _) = import(&[source], "");
    assert_eq!(objects["ca"]["data"]["ca.crt"], "YQ==");
    assert_eq!(
        objects["shop.secrets.ca"]["spec"]["to"],
        json!([{"group": "", "kind": "Secret", "name": "ca"}])
    );
    assert!(objects["token"].is_null() && objects["shop.secrets.token"].is_null());
}

const ENVOY: &str = "gatewayclasses.gateway.networking.k8s.io /envoy: {kind: GatewayClass, spec: {controllerName: gateway.envoyproxy.io/gatewayclass-controller}}
gateways.gateway.networking.k8s.io shop/main: {kind: Gateway, spec: {gatewayClassName: envoy}}
httproutes.gateway.networking.k8s.io shop/web: {kind: HTTPRoute, metadata: {labels: {login: sso}},
  spec: {parentRefs: [{name: main}], rules: [{filters: [{extensionRef: {kind: Middleware, name: both}}]}]}}";

#[test]
fn common_policies_are_translated_and_the_others_close_their_routes() {
    let import_policy = |rules: &str| {
        let targets = "targetSelectors: [{kind: HTTPRoute, matchLabels: {login: sso}}]";
        import(
            &[
                ENVOY,
                &format!(
                    "securitypolicies.gateway.envoyproxy.io shop/login: {{kind: SecurityPolicy, spec: {{{targets}, {rules}}}}}"
                ),
            ],
            "",
        )
    };
    let (objects, report) = import_policy(
        "basicAuth: {users: {name: users}}, extAuth: {http: {backendRefs: [{name: sso, namespace: auth, port: 80}], path: /check, headersToBackend: [X-User]}},
         authorization: {rules: [{action: Deny, principal: {clientCIDRs: [10.9.0.0/16]}}, {action: Allow, principal: {clientCIDRs: [10.0.0.0/8]}}]}",
    );
    let expected = json!({
        "targetRefs": [{"kind": "HTTPRoute", "name": "web"}], "replaces": ["SecurityPolicy/login"], "basicAuth": {"secretName": "users"},
        "forwardAuth": {"url": "http://sso.auth.svc:80/check", "protocol": "ExtAuthz", "responseHeaders": ["X-User"]},
        "allowedSources": ["10.0.0.0/8"], "deniedSources": ["10.9.0.0/16"],
    });
    assert_eq!(objects["securitypolicy-login"]["spec"], expected);
    assert!(!report.contains("closed") && !report.contains("nothing here enforces"), "{report}");
    for rules in [
        "basicAuth: {users: {name: users}}, oidc: {clientID: a}",
        "extAuth: {grpc: {backendRefs: [{name: sso, port: 80}]}}",
        "authorization: {rules: [{action: Allow, principal: {clientCIDRs: [10.0.0.0/8], headers: [{name: a}]}}]}",
        "authorization: {rules: [{action: Allow, principal: {clientCIDRs: [10.9.0.0/16]}}, {action: Deny, principal: {clientCIDRs: [10.0.0.0/8]}}]}",
    ] {
        let (objects, report) = import_policy(rules);
        assert!(
            objects["securitypolicy-login"].is_null()
                && report.contains("spec.replaces: [SecurityPolicy/login]"),
            "{rules}: {report}"
        );
    }
    let report = import_policy("cors: {allowOrigins: ['*']}").1;
    assert!(report.contains("/login has no effect") && !report.contains("closed"), "{report}");
}

#[test]
fn chain_of_middlewares_becomes_one_policy_for_each_member() {
    let chain = "middlewares.traefik.io shop/both: {kind: Middleware, spec: {chain: {middlewares: [{name: lan}, {name: sso, namespace: edge}]}}}
middlewares.traefik.io shop/lan: {kind: Middleware, spec: {ipAllowList: {sourceRange: [10.0.0.0/8]}}}";
    let import_login = |spec: &str| {
        import(&[ENVOY, chain, &format!("middlewares.traefik.io edge/sso: {{spec: {spec}}}")], "").0
    };
    let objects = import_login("{forwardAuth: {address: 'http://sso.edge.svc/auth'}}");
    assert_eq!(
        objects["middleware-both"]["spec"],
        json!({"allowedSources": ["10.0.0.0/8"], "replaces": ["Middleware/both"]})
    );
    assert_eq!(
        objects["middleware-both-2"]["spec"]["forwardAuth"]["url"],
        "http://sso.edge.svc/auth"
    );
    for spec in [
        "{plugin: {crowdsec: {}}}",
        "{basicAuth: {secret: users}}",
        "{chain: {middlewares: [{name: sso}]}}",
    ] {
        assert!(import_login(spec)["middleware-both"].is_null(), "{spec}");
    }
}

#[test]
fn several_gateways_of_a_class_stay_apart() {
    let read_annotations =
        |more: &str| import(&[ENVOY, more], "").0["envoy"]["metadata"]["annotations"].clone();
    assert_eq!(read_annotations(""), json!({}));
    let second = "gateways.gateway.networking.k8s.io edge/admin: {kind: Gateway, spec: {gatewayClassName: envoy}}";
    assert_eq!(
        read_annotations(second),
        json!({"gateway.podium.dev/service-type": "LoadBalancer"})
    );
}

#[test]
fn parameters_of_a_gateway_become_its_annotations() {
    let proxy = |name: &str, address: &str| {
        format!(
            "envoyproxies.gateway.envoyproxy.io shop/{name}: {{kind: EnvoyProxy, spec: {{provider: {{kubernetes: {{envoyService: {{loadBalancerIP: {address}}}}}}}}}}}"
        )
    };
    let objects = "gatewayclasses.gateway.networking.k8s.io /envoy: {kind: GatewayClass, spec: {controllerName: gateway.envoyproxy.io/gatewayclass-controller,
  parametersRef: {kind: EnvoyProxy, name: all, namespace: shop}}}
gateways.gateway.networking.k8s.io shop/main: {kind: Gateway, spec: {gatewayClassName: envoy, infrastructure: {parametersRef: {kind: EnvoyProxy, name: own}}}}";
    let (objects, _) =
        import(&[objects, &proxy("all", "192.0.2.1"), &proxy("own", "192.0.2.2")], "");
    let service_type = "gateway.podium.dev/service-type";
    assert_eq!(objects["envoy"]["metadata"]["annotations"], json!({service_type: "LoadBalancer"}));
    assert_eq!(
        objects["main"]["spec"]["infrastructure"],
        json!({"annotations": {service_type: "LoadBalancer", "podium.dev/addresses": "192.0.2.2"}})
    );
}

#[test]
fn gateway_of_traefik_gets_the_address_the_ports_and_the_redirect_of_its_controller() {
    let objects = "gatewayclasses.gateway.networking.k8s.io /traefik: {kind: GatewayClass, spec: {controllerName: traefik.io/gateway-controller}}
gateways.gateway.networking.k8s.io shop/main: {kind: Gateway, spec: {gatewayClassName: traefik, listeners: [{port: 8000}, {port: 8443}]}}
deployments.apps edge/traefik: {kind: Deployment, spec: {template: {metadata: {labels: {app: traefik}}, spec: {containers: [{image: traefik,
  args: ['--entryPoints.web.http.redirections.entryPoint.to=:443'], ports: [{name: web, containerPort: 8000}]}]}}}}
services edge/traefik: {spec: {type: LoadBalancer, loadBalancerIP: 192.0.2.1, selector: {app: traefik}, ports: [{port: 80, targetPort: web}, {port: 443, targetPort: 8443}]}}";
    let (objects, report) = import(&[objects], "");
    let expected =
        json!({"gateway.podium.dev/https-only": "true", "podium.dev/addresses": "192.0.2.1"});
    assert_eq!(objects["traefik"]["metadata"]["annotations"], expected, "{report}");
    assert_eq!(objects["main"]["spec"]["listeners"], json!([{"port": 80}, {"port": 443}]));
}

#[test]
fn allowlist_behind_a_proxy_needs_trusted_proxies() {
    let policies = "clienttrafficpolicies.gateway.envoyproxy.io shop/tunnel: {kind: ClientTrafficPolicy,
  spec: {targetRef: {kind: Gateway, name: main}, clientIPDetection: {xForwardedFor: {numTrustedHops: 1}}}}
securitypolicies.gateway.envoyproxy.io shop/lan: {kind: SecurityPolicy,
  spec: {targetRef: {kind: HTTPRoute, name: web}, authorization: {rules: [{action: Allow, principal: {clientCIDRs: [10.0.0.0/8]}}]}}}";
    assert!(import(&[ENVOY, policies], "").1.contains("unprotected it checks source addresses"));
    let settings =
        "configmaps kube-system/gateway-settings: {data: {trustedProxies: 10.244.0.0/16}}";
    assert!(!import(&[ENVOY, policies], settings).1.contains("it checks source addresses"));
}

#[test]
fn class_of_an_unknown_controller_is_served_with_the_printed_flag() {
    let objects = "gatewayclasses.gateway.networking.k8s.io /cilium: {kind: GatewayClass, spec: {controllerName: io.cilium/gateway-controller}}
gateways.gateway.networking.k8s.io shop/main: {kind: Gateway, spec: {gatewayClassName: cilium}}";
    let (_, report) = import(&[objects], "");
    let (_, rest) = report.split_once("--serve-class ").expect(&report);
    let take_over = [rest.split_whitespace().next().unwrap().to_owned()];
    let (objects, report) =
        import_with(&[objects], "", ImportChoices { skip: &[], take_over: &take_over });
    assert_eq!(objects["cilium"]["spec"]["controllerName"], "podium.dev/gateway", "{report}");
}

#[test]
fn load_balancer_of_a_skipped_controller_leaves_its_address_to_the_class() {
    let service = "services shop/front: {spec: {type: LoadBalancer, loadBalancerIP: 192.0.2.1, selector: {app: nginx}}}";
    let controller = NGINX.replace("edge/nginx", "shop/controller");
    let skip = ["deployment/controller".parse().unwrap()];
    let choices = ImportChoices { skip: &skip, take_over: &[] };
    let (objects, report) = import_with(&[INGRESS, &controller, service], "", choices);
    assert!(objects["front"].is_null() && report.contains("service/front not copied"), "{report}");
    assert_eq!(objects["nginx"]["metadata"]["annotations"]["podium.dev/addresses"], "192.0.2.1");
}

#[test]
fn item_that_cannot_be_decoded_is_reported_with_its_path() {
    let objects = parse("services shop/web: {spec: {ports: [{port: http}]}}");
    let (key, service) = objects.iter().find(|(key, _)| key.name == "web").unwrap();
    let field = podium_views::check(&key.resource, service).unwrap_err();
    let error = RestoreError::Unreadable { object: "the saved service/web".to_owned(), field };
    let mut findings = Findings::default();
    findings.add_undecodable([(key, &State::Failed(error))]);
    let rows: Vec<_> = findings.list_rows().map(|row| row.join(" ")).collect();
    let [row] = &rows[..] else { panic!("{rows:?}") };
    assert!(
        row.starts_with("shop service/web not copied") && row.contains("spec.ports[0].port"),
        "{row}"
    );
}
