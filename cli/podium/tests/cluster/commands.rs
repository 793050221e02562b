//! Tests of command behavior and of text and JSON output.

use std::time::Duration;

use podium_qemu_tests::terminal::Terminal;
use serde_json::{Value, json};

use crate::fixture::{Fixture, MACHINES, user};

#[test]
fn status_queries_unhealthy_machines_and_supports_check() {
    let world = Fixture::new();
    let picture = world.run("status").ok();
    assert!(picture.starts_with("cluster podium: 1 of 2 nodes Ready\n"), "{picture}");
    let machines = world.json("status")["machines"].take();
    assert_eq!(
        (&machines[0]["role"], &machines[0]["pods"][0]["name"]),
        (&json!("voter"), &json!("web"))
    );
    assert_eq!(machines[1]["says"], json!(["says: its disk is full"]));
    world.run("status --check").fails(6, "not every node is Ready");
    world.send("DELETE", "/api/v1/nodes/n2", &Value::Null);
    world.run("status --check").ok();
}

#[test]
fn why_prints_cause_and_remedy_and_sets_exit_code() {
    let world = Fixture::new();
    let all = world.run("why");
    assert!(all.out.starts_with("Critical: NodeDown\n  Node n2 is unreachable"), "{all:?}");
    assert!(all.out.contains("\n  Next: Check its power") && all.code == 6, "{all:?}");
    assert_eq!(world.run("why n1").ok(), "Node n1 is ready.\n");
    assert_eq!(world.json("why upgrade")["severity"], "Fine");
    world.run("why nodes n2").fails(6, "");
    world.run("why web").fails(7, "");
    world.run("why po/web -n kube-system").fails(5, "there is no po/web");
    assert_eq!(
        world.run("why -n kube-public").ok(),
        "Nothing is wrong in namespace kube-public.\n"
    );
    let bob = world.kubeconfig(&Value::Null, &user(&world.pki.identity("bob", &[])));
    world.run(&format!("why web {bob}")).fails(4, "cannot get");
}

#[test]
fn lists_are_fully_paginated() {
    let world = Fixture::new();
    for number in 0..500 {
        world.send("POST", MACHINES, &json!({"metadata": {"name": format!("m{number}")}}));
    }
    assert_eq!(world.json("voters")["machines"].as_array().map(Vec::len), Some(502));
}

#[test]
fn machine_commands_read_and_update_machines() {
    let world = Fixture::new();
    assert_eq!(world.run("promote n2").ok(), "n2 will become the next voter\n");
    let voters = world.json("voters");
    assert_eq!(
        (&voters["machines"][1]["voting"], &voters["mayFail"]),
        (&json!("Preferred"), &json!(0))
    );
    world.run("expel n9").fails(5, "there is no machine n9; `podium status`");
    world.run("logs").fails(2, "name a machine: n1, n2");
    assert_eq!(world.run("logs n2").ok(), "n2 boots\nfollow: false\n");
    let followed = world.run("logs n2 --follow -o json").ok();
    assert_eq!(followed, "{\"line\":\"n2 boots\"}\n{\"line\":\"follow: true\"}\n");
    assert_eq!(world.run("machine config n1").ok(), "a: b\n");
    let config = world.json("cluster new")["machineConfig"].take();
    let tried =
        world.json(&format!("machine apply n1 --dry-run -f {}", config.as_str().expect("a path")));
    assert!(tried["changes"][0].as_str().is_some_and(|it| it.ends_with("dry: true")), "{tried}");
    world.run("reset n1 --state").fails(1, "`podium machine demote n1`");
    assert_eq!(world.json("reset n2 --state")["forgets"], "state");
    assert_eq!(world.json("support --out all.tar"), json!({"file": "all.tar", "missing": []}));
    world.run("support --out none.tar --endpoint 127.0.0.1:1").fails(3, "cannot reach");
    assert!(world.path("work/all.tar").exists() && !world.path("work/none.tar").exists());
}

#[test]
fn upgrade_uploads_or_references_image() {
    let world = Fixture::new();
    world.write("work/new.efi", &"x".repeat(600_000));
    world.write("work/new.efi.sig", "a+b/=\n");
    world
        .run("upgrade new.efi")
        .fails(1, "n1 rejected the image\n  image: 600000 bytes, Some(\"a+b/=\"), []");
    world.run("upgrade new.efi --accept-loss tcp_bbr").fails(2, "must be module/NAME");
    world.run("upgrade --accept-loss module/a").fails(2, "--accept-loss needs an image");
    let url =
        format!("--url https://example.com/podium-0.2.0.efi --digest sha256:{}", "0".repeat(64));
    assert_eq!(world.json(&format!("upgrade {url} --no-wait"))["done"], false);
    assert_eq!(world.json("upgrade")["upgrade"]["spec"]["version"], "0.2.0");

    // Accepted losses last as long as their image is the requested one.
    let accepted_after = |arguments: &str| {
        world.json(&format!("upgrade {arguments} --no-wait"));
        world.json("upgrade")["upgrade"]["spec"]["acceptedLosses"].clone()
    };
    assert_eq!(
        accepted_after(&format!("{url} --stage --accept-loss module/a")),
        json!(["module/a"])
    );
    assert_eq!(accepted_after("--activate --accept-loss phase/b"), json!(["module/a", "phase/b"]));
    assert_eq!(accepted_after(&url.replace("sha256:0", "sha256:1")), json!(null));

    // So does the permission to stop pods in place.
    let stops_after = |arguments: &str| {
        world.json(&format!("upgrade {arguments} --no-wait"));
        world.json("upgrade")["upgrade"]["spec"]["stopInPlace"].clone()
    };
    world.run("upgrade --stop-in-place").fails(2, "--stop-in-place needs an image");
    assert_eq!(stops_after("--activate --stop-in-place"), json!(true));
    assert_eq!(stops_after("--activate"), json!(true));
    assert_eq!(stops_after(&url), json!(null));

    world.run("upgrade --activate --timeout 1s").fails(7, "The upgrade continues");
}

#[test]
fn user_kubeconfig_has_servers_but_no_admin_credentials() {
    let world = Fixture::new();
    assert_eq!(world.run("user list").error, "The cluster has no users.\n");
    let config = world.json("user add anna --role view --namespace default");
    assert_eq!(config["clusters"][0]["cluster"]["server"], world.url);
    assert_eq!(config["contexts"][0]["context"]["namespace"], "default");
    assert_eq!(config["users"][0]["user"]["client-certificate-data"], "YW5uYQ==");
    world.run("user add bob --role nothing").fails(5, "there is no role nothing");
    let anna = json!({"name": "anna", "removed": false, "groups": [], "roles": [{"role": "view", "namespace": "default"}]});
    assert_eq!(world.json("user list")["users"], json!([anna]));
    for _ in 0..2 {
        world.run("user grant anna --role edit").ok();
    }
    world.run("user revoke anna --role edit --namespace default").fails(5, "nothing was changed");
    world.run("user revoke anna --role edit").ok();
    assert_eq!(world.json("user list")["users"], json!([anna]));
    world.run("user remove anna").ok();
    world.run("user remove bob").fails(5, "remove bob");
}

#[test]
fn top_prints_one_frame_of_permitted_objects() {
    let world = Fixture::new();
    let frame = world.run("top").ok();
    assert!(frame.contains("250m  [###.......]  25%   512Mi  [#####.....]  50%"), "{frame}");
    assert!(frame.contains("! default/web") && !frame.contains('\u{1b}'), "{frame}");
    let sight = world.json("top --sort name");
    assert_eq!((&sight["missing"], &sight["nodes"][0]["name"]), (&json!([]), &json!("n2")));
    assert!(sight["troubles"].as_array().is_some_and(|all| !all.is_empty()), "{sight}");

    let binding = json!({
        "metadata": {"name": "bob"}, "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "User", "name": "bob"}],
    });
    world.send(
        "POST",
        "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings",
        &binding,
    );
    let bob = world.kubeconfig(&Value::Null, &user(&world.pki.identity("bob", &[])));
    let frame = world.run(&format!("top {bob}")).ok();
    assert!(frame.contains("default/web"), "{frame}");
    assert!(frame.contains("? the list of nodes: permission denied"), "{frame}");
}

#[test]
fn top_refreshes_handles_keys_and_restores_terminal() {
    let (world, limit) = (Fixture::new(), Duration::from_secs(120));
    let mut terminal =
        Terminal::start(world.command("top --interval 1"), 30, 100).expect("started");
    terminal.read_until("by cpu", limit).expect("a frame");
    terminal.type_text("m").expect("typed");
    terminal.read_until("by memory", limit).expect("another order");
    let pod = json!({"metadata": {"name": "late"}, "spec": {"containers": [{"name": "a", "image": "i"}]}});
    world.send("POST", "/api/v1/namespaces/default/pods", &pod);
    terminal.read_until("default/late", limit).expect("the new pod");
    terminal.type_text("q").expect("typed");
    terminal.read_until("\x1b[?1049l", limit).expect("the screen of before");
    assert!(terminal.wait(limit).expect("an end").success());
}

#[test]
fn completions_and_man_pages_list_commands() {
    let world = Fixture::new();
    for shell in ["zsh", "fish", "bash"] {
        let script = world.run(&format!("completion {shell}")).ok();
        assert!(script.contains("voters") && script.contains("kubeconfig"), "{shell}");
        world.write("completion", &script);
    }
    let complete = "source completion; COMP_WORDS=(podium vo); COMP_CWORD=1; _podium podium vo podium; echo ${COMPREPLY[*]}";
    let mut bash = std::process::Command::new("bash");
    let said = bash.args(["-c", complete]).current_dir(world.path("")).output().expect("bash");
    assert_eq!(String::from_utf8_lossy(&said.stdout), "volume\n");
    world.run("man pages").ok();
    let page = |name: &str| std::fs::read_to_string(world.path("work/pages").join(name));
    assert!(page("podium.1").expect("a page").contains("Exit codes"));
    assert!(page("podium-user-add.1").expect("a page").contains("role"));
    assert!(page("podium-supervise.1").is_err());
}

#[test]
fn config_validate_reports_problems_and_survives_closed_pipes() {
    let (world, example) = (Fixture::new(), include_str!("../../../../examples/machine.yaml"));
    let validate = |name, text: &str| format!("config validate {}", world.write(name, text));
    let good = validate("good.yaml", example);
    let bad = validate("bad.yaml", &example.replace("kind: MachineConfig", "kind: Pod"));
    assert_eq!(world.json(&good)["valid"], true);
    world.run(&bad).fails(1, "must be MachineConfig");
    let report: Value =
        serde_json::from_str(&world.run(&format!("{bad} -o json")).out).expect("JSON");
    assert_eq!(report["problems"][0]["field"], "kind");

    let closed = || std::io::pipe().expect("a pipe").1;
    for (words, code) in [(&*good, 0), (&*bad, 1), ("status", 0), ("--help", 0)] {
        let status = world.command(words).stdout(closed()).stderr(closed()).status();
        assert_eq!(status.expect("it runs").code(), Some(code), "{words}");
    }
}

#[test]
fn version_prints_the_client_and_each_machine() {
    let (world, client) = (Fixture::new(), format!("Client: {}\n", env!("CARGO_PKG_VERSION")));
    let digest = format!("sha256:{}", "ab".repeat(32));
    let status = json!({"version": "0.1.0", "kernel": "6.12", "buildProfile": "dist", "os": {"running": {"digest": digest}}});
    let mut machine = world.send("GET", &format!("{MACHINES}/n1"), &Value::Null);
    machine["status"] = status;
    world.send("PUT", &format!("{MACHINES}/n1/status"), &machine);
    let table = "
MACHINE  VERSION  IMAGE                KERNEL  PROFILE
n1       0.1.0    sha256:abababababab  6.12    dist
n2       -        -                    -       -
";
    assert_eq!(world.run("version").ok(), format!("{client}{table}"));
    assert_eq!(world.json("version")["machines"][0]["digest"], digest);
    assert_eq!(world.run("version --client --endpoint 127.0.0.1:1").ok(), client);
    let unreachable = world.run("version --endpoint 127.0.0.1:1");
    assert_eq!((unreachable.out, unreachable.code), (client, 3));
}

#[test]
fn machines_are_listed_and_rebooted() {
    let world = Fixture::new();
    let listed = world.json("machine list");
    assert_eq!([0, 1].map(|it| &listed["machines"][it]["status"]), ["Ready", "NotReady"]);
    let yaml = world.run("machine list -o yaml").ok();
    assert!(yaml.starts_with("machines:\n"), "{yaml}");
    assert_eq!(serde_saphyr::from_str::<Value>(&yaml).expect("YAML"), listed);
    assert_eq!(world.run("machine reboot n2").ok(), "n2 is rebooting\n");
    world.run("machine shutdown n9").fails(5, "n9");
}

#[test]
fn volumes_lists_every_storage_class() {
    let world = Fixture::new();
    assert_eq!(world.run("volumes").ok(), "No persistent volumes found.\n");
    let spec = json!({
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteMany"], "storageClassName": "nfs",
        "nfs": {"server": "nas", "path": "/"}, "claimRef": {"namespace": "shop", "name": "media"},
    });
    world.send(
        "POST",
        "/api/v1/persistentvolumes",
        &json!({"metadata": {"name": "a"}, "spec": spec}),
    );
    assert!(world.run("volumes").ok().contains("shop/media  1Gi       nfs"));
    let listed = world.json("volumes");
    assert_eq!(
        (&listed["persistentVolumes"][0]["name"], &listed["volumes"]),
        (&json!("a"), &json!([]))
    );
}
