//! Gateways with their own addresses, and the access rules of routes, as a client outside a voter and a worker sees them.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, SocketAddrV4, TcpStream};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use podium_qemu_tests::scenario::{Rig, native_options, project};

const APPLICATION: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: shop, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - {name: web, image: busybox, imagePullPolicy: IfNotPresent, command: [sh, -c, 'echo served > /tmp/index.html && exec httpd -f -h /tmp']}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec: {selector: {app: web}, ports: [{port: 80}]}
";

const ADDRESSES: &str = "
---
apiVersion: podium.dev/v1
kind: AddressPool
metadata: {name: lan}
spec: {addresses: [10.77.0.200-10.77.0.209]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: own, annotations: {gateway.podium.dev/service-type: LoadBalancer}}
spec: {controllerName: podium.dev/gateway}
";

const DEFINITION: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: securitypolicies.gateway.envoyproxy.io}
spec:
  group: gateway.envoyproxy.io
  scope: Namespaced
  names: {kind: SecurityPolicy, plural: securitypolicies}
  versions: [{name: v1alpha1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]
";

const SECURITY_POLICY: &str = "
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: SecurityPolicy
metadata: {name: login, namespace: shop}
spec: {targetRefs: [{kind: HTTPRoute, name: admin}], oidc: {clientID: shop}}
";

/// A Gateway, and a route with the same name for the host `NAME.test`.
fn format_gateway(name: &str, class: &str, fields: &str) -> String {
    format!(
        "
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: {name}, namespace: shop}}
spec: {{gatewayClassName: {class}, listeners: [{{name: http, port: 80, protocol: HTTP}}], {fields}}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: {name}, namespace: shop}}
spec: {{parentRefs: [{{name: {name}}}], hostnames: [{name}.test], rules: [{{backendRefs: [{{name: web, port: 80}}]}}]}}
"
    )
}

fn boot(name: &str, workers: u16) -> anyhow::Result<Rig> {
    let rig = Rig::boot(&native_options(name, 1)?.with_workers(workers))?;
    rig.apply(&format!("{APPLICATION}{}", format_gateway("admin", "podium", "")))?;
    rig.wait_for_pods("shop", &["web"])?;
    Ok(rig)
}

/// Sends a request, whose text after the first line is `rest`, and returns the raw response.
fn send(server: SocketAddr, line: &str, host: &str, rest: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(server)?;
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    write!(stream, "{line} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{rest}\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response).map(|_| response)
}

fn wait_for_status(
    rig: &mut Rig,
    server: SocketAddr,
    host: &str,
    headers: &str,
    status: u16,
) -> anyhow::Result<String> {
    rig.until(&format!("{host} to give {status}"), |_| {
        let response = send(server, "GET /", host, headers)?;
        ensure!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{response}");
        Ok(Some(response))
    })
}

/// Returns the AccessPolicy of the guide that has this name.
fn read_guide(name: &str) -> anyhow::Result<String> {
    let guide = std::fs::read_to_string(project().join("docs/network/access-policies.md"))?;
    let mut blocks = guide.split("```").filter_map(|block| block.strip_prefix("yaml"));
    Ok(blocks
        .find(|block| block.contains(&format!("{{name: {name},")))
        .context("the guide lacks the policy")?
        .to_owned())
}

/// Returns the report of `podium why` in one line, whatever its exit code is.
fn diagnose(rig: &Rig, subject: &str) -> anyhow::Result<String> {
    let arguments = rig.podium_arguments(&["why", "-n", "shop", subject]);
    let output = Command::new(std::env::var("PODIUM")?).args(arguments).output()?;
    Ok(String::from_utf8(output.stdout)?.split_whitespace().collect::<Vec<_>>().join(" "))
}

fn wait_for_address(rig: &mut Rig, gateway: &str) -> anyhow::Result<SocketAddrV4> {
    rig.until(&format!("the address of {gateway}"), |rig| {
        let address =
            rig.field("shop", &format!("gateway/{gateway}"), ".status.addresses[*].value")?;
        Ok(Some(SocketAddrV4::new(address.parse()?, 80)))
    })
}

fn gateways_have_their_own_stable_addresses(rig: &mut Rig) -> anyhow::Result<()> {
    let public = format_gateway("public", "own", "");
    let internal = format_gateway("internal", "podium", "infrastructure: {labels: {zone: lan}}");
    rig.apply(&format!(
        "{}{ADDRESSES}",
        format_gateway("pinned", "podium", "addresses: [{value: 10.77.0.200}]")
    ))?;
    let mut addresses = vec![("pinned", wait_for_address(rig, "pinned")?)];
    for (name, manifest) in [("public", &public), ("internal", &internal)] {
        rig.apply(manifest)?;
        addresses.push((name, wait_for_address(rig, name)?));
    }
    ensure!(addresses[0].1.ip().octets() == [10, 77, 0, 200], "{addresses:?}");
    rig.kubectl_in("shop", &["delete", "gateway", "public", "internal"])?;
    rig.until("the addresses to be free", |rig| {
        Ok((rig.list("/apis/podium.dev/v1/announcements")?.len() == 1).then_some(()))
    })?;
    for manifest in [&format_gateway("new", "own", ""), &internal, &public] {
        rig.apply(manifest)?;
    }
    let node = rig.forward_port(1, 80)?;
    for (name, address) in &addresses {
        ensure!(wait_for_address(rig, name)? == *address, "{name} has lost {address}");
        let server = rig.cluster.switch().forward(0, *address)?;
        for (other, _) in &addresses {
            wait_for_status(
                rig,
                server,
                &format!("{other}.test"),
                "",
                if other == name { 200 } else { 404 },
            )?;
        }
        wait_for_status(rig, node, &format!("{name}.test"), "", 404)?;
        let service = format!("service/gateway-shop--{name}");
        rig.until("the node ports to close", |rig| {
            Ok(rig
                .field("kube-system", &service, ".spec.ports[*].nodePort")?
                .is_empty()
                .then_some(()))
        })?;
        let target = rig.field("kube-system", &service, ".spec.ports[0].targetPort")?.parse()?;
        let response = send(rig.forward_port(1, target)?, "GET /", &format!("{name}.test"), "")
            .unwrap_or_default();
        ensure!(response.is_empty(), "port {target} of a machine answers {response}");
    }
    Ok(())
}

fn unknown_policy_closes_a_route_until_the_printed_command_is_run(
    rig: &mut Rig,
) -> anyhow::Result<()> {
    let nodes = [rig.forward_port(0, 80)?, rig.forward_port(1, 80)?];
    let expect = |rig: &mut Rig, status| {
        nodes
            .iter()
            .try_for_each(|node| wait_for_status(rig, *node, "admin.test", "", status).map(drop))
    };
    expect(rig, 200)?;
    rig.apply(DEFINITION)?;
    let applied = rig.until("the kind", |rig| {
        let output = rig.kubectl.try_run(&["apply", "-f", "-"], SECURITY_POLICY)?;
        Ok(output.status.success().then_some(output))
    })?;
    expect(rig, 500)?;
    let warning = String::from_utf8(applied.stderr)?;
    let command = warning
        .split('`')
        .nth(1)
        .and_then(|command| command.strip_prefix("kubectl "))
        .context(warning.clone())?;
    rig.until("the diagnosis", |rig| {
        let report = diagnose(rig, "httproute/admin")?;
        ensure!(
            report.contains("spec.replaces: [SecurityPolicy/login]") && report.contains(command),
            "{report}"
        );
        Ok(Some(()))
    })?;
    rig.kubectl.run(&command.split(' ').collect::<Vec<_>>())?;
    expect(rig, 200)
}

fn policy_of_the_guide_asks_for_a_password_on_a_worker(rig: &mut Rig) -> anyhow::Result<()> {
    let worker = rig.forward_port(1, 80)?;
    rig.apply(&read_guide("staff")?.replace("192.168.1.0/24", "10.77.0.0/24"))?;
    wait_for_status(rig, worker, "admin.test", "", 500)?;
    rig.kubectl_in(
        "shop",
        &[
            "create",
            "secret",
            "generic",
            "staff-passwords",
            &format!("--from-literal=.htpasswd={USERS}"),
        ],
    )?;
    wait_for_status(rig, worker, "admin.test", "", 401)?;
    wait_for_status(rig, worker, "admin.test", "Authorization: Basic dXNlcjp3b3Jk\r\n", 200)?;
    let table = rig.kubectl_in("shop", &["get", "accesspolicies"])?;
    ensure!(
        table.contains("HTTPRoute/admin") && table.contains("allowedSources,basicAuth"),
        "{table}"
    );
    Ok(())
}

fn route_stays_protected_when_it_is_undeleted_or_renamed(rig: &mut Rig) -> anyhow::Result<()> {
    let worker = rig.forward_port(1, 80)?;
    rig.kubectl_in(
        "shop",
        &["delete", "httproute/admin", "accesspolicy/staff", "secret/staff-passwords"],
    )?;
    rig.podium(&["undelete", "-n", "shop", "httproute/admin", "--yes"])?;
    wait_for_status(rig, worker, "admin.test", "", 401)?;
    rig.until("the policy to record its path", |rig| {
        let paths =
            rig.field("shop", "accesspolicy/staff", ".status.protectedPaths[*].hostname")?;
        Ok((paths == "admin.test").then_some(()))
    })?;

    let original = format_gateway("admin", "podium", "");
    rig.apply(
        &original
            .replace("HTTPRoute\nmetadata: {name: admin", "HTTPRoute\nmetadata: {name: renamed"),
    )?;
    rig.kubectl_in("shop", &["delete", "httproute/admin"])?;
    wait_for_status(rig, worker, "admin.test", "", 500)?;
    for subject in ["accesspolicy/staff", "httproute/renamed"] {
        rig.until("the diagnosis", |rig| {
            let report = diagnose(rig, subject)?;
            ensure!(report.contains("TargetNotFound"), "{report}");
            Ok(Some(()))
        })?;
    }
    rig.podium(&["undelete", "-n", "shop", "httproute/admin", "--yes"])?;
    wait_for_status(rig, worker, "admin.test", "", 401).map(drop)
}

/// The Services are deleted too, as they are after a restore into another cluster.
fn undeleted_gateways_have_their_addresses(rig: &mut Rig) -> anyhow::Result<()> {
    let names = ["pinned", "public", "internal", "new"];
    let mut addresses = Vec::new();
    for name in names {
        addresses.push(wait_for_address(rig, name)?);
    }
    rig.kubectl.run(&["delete", "namespace", "shop"])?;
    for name in names {
        rig.kubectl_in(
            "kube-system",
            &["delete", "service", &format!("gateway-shop--{name}"), "--ignore-not-found"],
        )?;
    }
    rig.podium(&["undelete", "ns/shop", "--yes"])?;
    for (name, address) in names.into_iter().zip(addresses) {
        ensure!(wait_for_address(rig, name)? == address, "{name} has lost {address}");
    }
    let worker = rig.forward_port(1, 80)?;
    wait_for_status(rig, worker, "admin.test", "", 401).map(drop)
}

/// The password is `word`.
const USERS: &str = "user:{SHA}PLzZCtxLGSqHpiWFC38jHK3fDrM=";

mod native {
    use super::*;

    #[test]
    fn gateways_stay_apart_and_routes_stay_protected() -> anyhow::Result<()> {
        boot("protected-routes", 1)?.run(&[
            ("Gateways have their own addresses", gateways_have_their_own_stable_addresses),
            (
                "an unknown policy closes a route",
                unknown_policy_closes_a_route_until_the_printed_command_is_run,
            ),
            (
                "the guide's policy asks for a password",
                policy_of_the_guide_asks_for_a_password_on_a_worker,
            ),
            ("a route stays protected", route_stays_protected_when_it_is_undeleted_or_renamed),
            ("undeleted Gateways have their addresses", undeleted_gateways_have_their_addresses),
        ])
    }
}

mod long {
    use podium_local_cluster::debian;
    use podium_local_cluster::registry::content;

    use super::*;

    /// It has no reachable provider, and signs users in by its own form.
    const PROXY: &str = "
apiVersion: v1
kind: Pod
metadata: {name: oauth2-proxy, namespace: shop, labels: {app: login}}
spec:
  terminationGracePeriodSeconds: 1
  volumes: [{name: users, secret: {secretName: users}}]
  containers:
  - name: proxy
    image: oauth2-proxy
    volumeMounts: [{name: users, mountPath: /users}]
    command: [/bin/oauth2-proxy, --http-address=:4180, --provider=github, --client-id=shop, --client-secret=unused, '--email-domain=*',
      --cookie-secret=0123456789abcdef, --cookie-secure=false, --htpasswd-file=/users/file, --reverse-proxy, --set-xauthrequest,
      --whitelist-domain=admin.test, '--upstream=static://200']
---
apiVersion: v1
kind: Service
metadata: {name: oauth2-proxy, namespace: shop}
spec: {selector: {app: login}, ports: [{port: 4180}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: login, namespace: shop}
spec:
  parentRefs: [{name: admin}]
  hostnames: [admin.test]
  rules: [{matches: [{path: {value: /oauth2}}], backendRefs: [{name: oauth2-proxy, port: 4180}]}]
";

    fn push_image(rig: &mut Rig) -> anyhow::Result<()> {
        let mut fetch = Command::new(project().join("scripts/fetch-tools.sh"));
        fetch.arg("oauth2-proxy");
        debian::run(fetch)?;
        let cache = project().join(".podium/cache");
        let libraries = debian::unpack(&cache, "libc6", &["libc6"])?;
        let mut image = content::busybox_and_libraries(&cache, &libraries)?;
        image.name = "library/oauth2-proxy";
        let image = image.with("bin/oauth2-proxy", &cache.join("tools/bin/oauth2-proxy"))?;
        rig.cluster.registry().context("the cluster has no registry")?.push(&image)
    }

    fn read_header<'a>(response: &'a str, name: &str) -> anyhow::Result<&'a str> {
        response
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
            .with_context(|| format!("no {name} in {response}"))
    }

    #[test]
    fn oauth2_proxy_protects_a_route_as_the_guide_says() -> anyhow::Result<()> {
        let rig = &mut boot("oauth2-proxy", 0)?;
        push_image(rig)?;
        rig.kubectl_in(
            "shop",
            &["create", "secret", "generic", "users", &format!("--from-literal=file={USERS}")],
        )?;
        rig.apply(&format!("{PROXY}---{}", read_guide("login")?))?;
        let server = rig.forward_port(0, 80)?;
        let redirect =
            wait_for_status(rig, server, "admin.test", "X-Auth-Request-User: user\r\n", 302)?;
        let page = read_header(&redirect, "location")?;
        let sign_in = |password: &str| {
            let form = format!("username=user&password={password}");
            let rest = format!(
                "Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {}\r\n\r\n{form}",
                form.len()
            );
            send(server, &format!("POST {page}"), "admin.test", &rest)
        };
        let refused = sign_in("wrong")?;
        ensure!(refused.starts_with("HTTP/1.1 401 "), "{refused}");
        let accepted = sign_in("word")?;
        ensure!(read_header(&accepted, "location")? == "http://admin.test/", "{accepted}");
        let session = read_header(&accepted, "set-cookie")?.split(';').next().unwrap_or_default();
        let cookie = format!("Cookie: {session}\r\n");
        ensure!(wait_for_status(rig, server, "admin.test", &cookie, 200)?.ends_with("served\n"));
        wait_for_status(rig, server, "admin.test", "Cookie: _oauth2_proxy=forged\r\n", 302)?;

        // As Envoy asks it, the proxy's own page reaches the client.
        let patch = r#"{"spec": {"forwardAuth": {"url": "http://oauth2-proxy:4180", "protocol": "ExtAuthz", "signInURL": null}}}"#;
        rig.kubectl_in("shop", &["patch", "accesspolicy", "login", "--type=merge", "-p", patch])?;
        ensure!(wait_for_status(rig, server, "admin.test", "", 403)?.contains("/oauth2/sign_in"));
        ensure!(wait_for_status(rig, server, "admin.test", &cookie, 200)?.ends_with("served\n"));
        rig.kubectl_in("shop", &["delete", "pod", "oauth2-proxy"])?;
        wait_for_status(rig, server, "admin.test", &cookie, 500).map(drop)
    }
}
