//! Tests of cluster selection, authentication and connection exit codes.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;

use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

use crate::fixture::{CommandOutput, DEAD, Fixture, user};
use crate::pki::Pki;

/// Returns the token of a ServiceAccount with full permissions.
fn token(world: &Fixture) -> String {
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    world.send("POST", accounts, &json!({"metadata": {"name": "robot"}}));
    let binding = json!({
        "metadata": {"name": "robot"}, "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "robot"}],
    });
    world.send("POST", "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", &binding);
    let made = world.send("POST", &format!("{accounts}/robot/token"), &json!({"spec": {}}));
    made["status"]["token"].as_str().expect("a token").to_owned()
}

#[test]
fn cluster_selection_prefers_flag_env_local_then_home() {
    let world = Fixture::new();
    world.run("voters").ok();
    world.run("voters --context podium").ok();
    assert_eq!(
        std::fs::read_dir(world.path("work")).expect("a folder").count(),
        0,
        "it made files"
    );

    world.write("work/.podium/clusters/demo/machines/n1/console.log", "on the console\n");
    world
        .run("status")
        .fails(3, "the local cluster demo is not up: start it with `podium up --name demo`");
    assert_eq!(world.run("logs").ok(), "on the console\n");

    let dead = world.write("dead", &world.pki.kubeconfig(DEAD));
    let with =
        |words: &str, files: &str| CommandOutput::of(world.command(words).env("KUBECONFIG", files));
    let home = world.path("home/.kube/config").display().to_string();
    with("voters", &format!("/missing:{home}:{dead}")).ok();
    with("voters", &dead).fails(3, "127.0.0.1:1: Connection refused");
    with(&format!("voters --kubeconfig {home}"), &dead).ok();
    with("status --name demo", &home).fails(3, "the local cluster demo is not up");
    with("voters --name other", &home).fails(3, "no credentials found for cluster other");
    with("voters", "/missing").fails(3, "no cluster is selected");
    with("voters --context other", &home).fails(3, "there is no context \"other\"");
    with("voters --context podium --name demo", &home).fails(2, "cannot be used with");
}

#[test]
fn user_authenticates_by_files_token_or_exec_plugin() {
    let world = Fixture::new();
    let (me, token) = (world.pki.self_signed(true), token(&world));
    world.write("keys/ca", &world.pki.authority_pem());
    world.write("keys/crt", &me.certificate_pem);
    world.write("keys/key", &me.key.serialize_pem());
    world.write("keys/token", &format!("{token}\n"));
    // The plugin's first token has expired.
    let script = r#"#!/bin/sh
case "$KUBERNETES_EXEC_INFO" in *'"interactive":false'*) ;; *) exit 1;; esac
if [ -e "$1" ]; then token=$TOKEN; else token=old; touch "$1"; fi
echo '{"apiVersion": "client.authentication.k8s.io/v1", "kind": "ExecCredential", "status": {"token": "'$token'"}}'
"#;
    // Run it through the shell, because executing a just-written file can fail with ETXTBSY.
    let script = world.write("keys/login", script);
    let exec = json!({
        "apiVersion": "client.authentication.k8s.io/v1", "command": "sh", "args": [script, world.path("ran")],
        "env": [{"name": "TOKEN", "value": token}],
    });
    let cluster = json!({"certificate-authority-data": null, "certificate-authority": "ca"});
    let run = |user: &Value| world.run(&format!("voters {}", world.kubeconfig(&cluster, user)));
    run(&json!({"client-certificate": "crt", "client-key": "key"})).ok();
    run(&json!({"token": token})).ok();
    run(&json!({"tokenFile": "token"})).ok();
    run(&json!({"exec": exec})).ok();
    run(&json!({"token": "old"})).fails(4, "authentication failed");
    run(&user(&world.pki.identity("bob", &[]))).fails(4, "kubectl auth can-i");
    run(&json!({"exec": {"command": "./gone", "installHint": "Get it."}})).fails(4, "Get it.");
    run(&json!({"token": token, "as": "bob"})).fails(1, "`as`");
    run(&json!({"token": "a\r\nImpersonate-User: b"})).fails(1, "control characters");
}

#[test]
fn server_verification_follows_kubeconfig() {
    let world = Fixture::new();
    let me = user(&world.pki.self_signed(true));
    let run = |cluster: Value| world.run(&format!("voters {}", world.kubeconfig(&cluster, &me)));
    world.write("keys/other", &Pki::new().authority_pem());
    run(json!({"certificate-authority-data": null, "certificate-authority": "other"}))
        .fails(3, "certificate");
    run(json!({"tls-server-name": "elsewhere"})).fails(3, "certificate");
    run(json!({"server": world.url.replace("127.0.0.1", "localhost")})).ok();
    run(json!({"certificate-authority-data": null, "insecure-skip-tls-verify": true})).ok();
    run(json!({"insecure-skip-tls-verify": true})).fails(1, "remove one");
}

#[test]
fn dead_and_hanging_servers_are_skipped() {
    let world = Fixture::new();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let hangs = format!("https://{}", listener.local_addr().expect("bound"));
    let more =
        json!([{"name": "podium.dev/servers", "extension": {"servers": [hangs, world.url]}}]);
    let me = user(&world.pki.self_signed(true));
    let several = world.kubeconfig(&json!({"server": DEAD, "extensions": more}), &me);
    assert_eq!(world.json(&format!("demote n2 {several}"))["voting"], "Denied");
    world.run(&format!("voters --endpoint {DEAD},{}", world.url)).ok();
    world.run("voters --endpoint 127.0.0.1:1").fails(3, "try another machine with --endpoint");
    world.run("voters --endpoint 127.0.0.1:1").fails(3, "`podium machine status ADDRESS`");
}

/// Starts a proxy for `server` that closes each connection once its client has sent `limit` bytes. Returns its URL.
fn start_failing_proxy(server: &str, limit: u64) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("https://{}", listener.local_addr().expect("bound"));
    let server = server.trim_start_matches("https://").to_owned();
    let forward = |from: TcpStream, mut to: TcpStream, limit| {
        std::thread::spawn(move || {
            // Either side may already have closed its connection.
            let _ = io::copy(&mut (&from).take(limit), &mut to);
            let _ = [from, to].map(|stream| stream.shutdown(Shutdown::Both));
        })
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = TcpStream::connect(&server).expect("the server");
            let clone = |stream: &TcpStream| stream.try_clone().expect("a descriptor");
            forward(clone(&server), clone(&client), u64::MAX);
            forward(client, server, limit);
        }
    });
    url
}

/// Starts an HTTPS server that answers one request with each of these codes. Returns a kubeconfig option for it.
fn start_scripted_server(world: &Fixture, codes: &'static [u16]) -> String {
    let identity = rcgen::generate_simple_self_signed([]).expect("a certificate");
    let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("TLS versions")
        .with_no_client_auth()
        .with_single_cert(vec![identity.cert.der().clone()], key.into());
    let config = Arc::new(config.expect("a config"));
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("https://{}", listener.local_addr().expect("bound"));
    std::thread::spawn(move || {
        for (number, (code, socket)) in (1..).zip(codes.iter().zip(listener.incoming())) {
            let connection = ServerConnection::new(Arc::clone(&config)).expect("TLS");
            let mut stream =
                BufReader::new(StreamOwned::new(connection, socket.expect("a client")));
            let _ = (&mut stream).lines().map_while(Result::ok).find(String::is_empty);
            let body = json!({"message": format!("response {number}")}).to_string();
            let head = format!("HTTP/1.1 {code} Error\r\ncontent-length: {}", body.len());
            write!(stream.get_mut(), "{head}\r\n\r\n{body}").expect("a response");
            stream.get_mut().flush().expect("a response");
        }
    });
    let cluster = json!({"server": url, "certificate-authority-data": null, "insecure-skip-tls-verify": true});
    world.kubeconfig(&cluster, &json!({"token": "any"}))
}

#[test]
fn read_is_repeated_once_after_a_timeout_in_the_server() {
    let world = Fixture::new();
    let run = |codes| world.run(&format!("voters {}", start_scripted_server(&world, codes)));
    run(&[504, 403]).fails(4, "response 2");
    run(&[504, 504, 403]).fails(1, "response 2; if this was a change, it may have been applied");
    run(&[500, 403]).fails(1, "response 1");
}

#[test]
fn interrupted_upload_advises_repeating_the_command() {
    let world = Fixture::new();
    world.write("work/new.efi", &"x".repeat(4 << 20));
    let proxy = json!({"server": start_failing_proxy(&world.url, 100_000)});
    let kubeconfig = world.kubeconfig(&proxy, &user(&world.pki.self_signed(true)));
    world
        .run(&format!("upgrade new.efi {kubeconfig}"))
        .fails(3, "the upload was interrupted, so run the command again");
    // The fake machine rejects each image that it has received whole.
    world.run("upgrade new.efi").fails(1, "4194304 bytes");
}

#[test]
fn local_commands_reject_remote_clusters_and_keep_their_keys() {
    let world = Fixture::new();
    for words in
        ["fault heal --context podium", "down --kubeconfig a", "snapshot save a --endpoint b"]
    {
        world.run(words).fails(2, "only on a local cluster");
    }
    world.run("fault heal").fails(3, "start it with `podium up");
    let key = world.json("cluster new --name shed")["adminKey"].take();
    world.run("down --delete --name shed").fails(1, "is not a local cluster");
    let key = std::fs::metadata(world.path("work").join(key.as_str().expect("a path")));
    assert_eq!(key.expect("still there").permissions().mode() & 0o777, 0o600);
    world.run("voters --name shed").fails(3, "pass --endpoint");
}

#[test]
fn errors_name_the_credentials_directory_of_a_cluster_without_a_name() {
    let world = Fixture::new();
    world.run("cluster new --name shed").ok();
    let folder = "--credentials .podium/clusters/shed";
    let cluster = "the cluster of .podium/clusters/shed";
    world
        .run(&format!("voters {folder} --endpoint {DEAD}"))
        .fails(3, &format!("cannot reach {cluster}"));
    world
        .run(&format!("voters {folder} --name shed --endpoint {DEAD}"))
        .fails(3, "cannot reach cluster shed");
    world.run(&format!("voters {folder}")).fails(3, &format!("address of {cluster} is unknown"));
    world.run("voters --credentials missing").fails(3, "--credentials: no credentials found");
}

#[test]
fn deleted_local_cluster_is_removed_from_merged_kubeconfig() {
    let world = Fixture::new();
    let own = world.pki.kubeconfig(&world.url);
    let merged = world.write("home/.kube/config", &own.replace(": podium", ": podium-demo"));
    for (file, text) in
        [("kubeconfig", own), ("merged", merged.clone()), ("supervisor.log", String::new())]
    {
        world.write(&format!("work/.podium/clusters/demo/{file}"), &text);
    }
    world.run("voters --context podium-demo").ok();
    assert!(world.run("down --delete").ok().contains(&format!("it was removed from {merged}")));
    world.run("voters").fails(3, "no current context");
}
