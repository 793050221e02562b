//! What a stack shares with other stacks, the gateway and its machine.

use serde_json::{Value, json};

use super::Fixture;
use crate::{UsedSource, names};

fn with_nodes(mut fixture: Fixture, nodes: &[&str]) -> Fixture {
    let describe = |name: &&str| {
        ((*name).to_owned(), [("kubernetes.io/hostname".to_owned(), (*name).to_owned())].into())
    };
    fixture.settings.nodes = nodes.iter().map(describe).collect();
    fixture
}

/// Returns a project in another directory, on a cluster on which `first` has been deployed.
fn beside(mut first: Fixture, compose: &str) -> Fixture {
    let workload = first.deploy().find("Deployment", "web");
    let sources: Vec<UsedSource> =
        serde_json::from_str(workload["metadata"]["annotations"][names::SOURCES].as_str().unwrap())
            .unwrap();
    let mut second = Fixture::new("");
    second.options.working_directory = "/second".into();
    second.options.name = Some("second".to_owned());
    second.settings.used_sources =
        sources.into_iter().map(|source| ("shop".to_owned(), source)).collect();
    second.with("compose.yaml", compose)
}

#[test]
fn data_of_another_stack_is_refused_unless_a_separate_copy_is_wanted() {
    let directory = |extension| {
        format!(
            "services: {{web: {{image: a, volumes: [{{type: bind, source: ../media, target: /m, x-podium: {extension}}}]}}}}"
        )
    };
    let volume = |extension| {
        format!(
            "services: {{web: {{image: a, volumes: ['v:/v']}}}}\nvolumes: {{v: {{name: downloads, x-podium: {extension}}}}}"
        )
    };
    for (plain, separate) in [
        (directory("{}"), directory("{separate: true}")),
        (volume("{}"), volume("{separate: true}")),
    ] {
        let second = || beside(Fixture::new(&plain), &plain);
        assert!(second().error().contains("stack shop uses"), "{plain}");
        assert!(second().of_first_release().deploy().warnings().contains("stack shop uses"));
        beside(Fixture::new(&plain), &separate).deploy();
    }
}

#[test]
fn path_of_a_machine_pins_its_services_and_has_one_writer() {
    let compose = |deploy| {
        format!(
            "services: {{web: {{image: a, deploy: {deploy}, volumes: [{{type: bind, source: /var/media, target: /m, x-podium: {{host_path: true}}}}]}}}}"
        )
    };
    let create = |deploy| with_nodes(Fixture::new(&compose(deploy)), &["n1", "n2"]);
    assert!(create("{}").error().contains("a different path on each machine"));
    let placed =
        "{placement: {constraints: [node.hostname == n2]}, update_config: {order: start-first}}";
    for mut fixture in
        [create(placed), with_nodes(beside(create(placed), &compose("{}")), &["n1", "n2"])]
    {
        let spec = fixture.deploy().find("Deployment", "web")["spec"].take();
        assert_eq!(
            spec["template"]["spec"]["nodeSelector"],
            json!({"kubernetes.io/hostname": "n2"})
        );
        assert_eq!(spec["strategy"]["type"], "Recreate");
    }
}

#[test]
fn shared_network_admits_labelled_or_named_namespaces() {
    let find_peer = |mut fixture: Fixture| {
        fixture.deploy().policy("web")["spec"]["ingress"][0]["from"][1]["namespaceSelector"].clone()
    };
    let create = |keys| {
        Fixture::new(&format!(
            "services: {{web: {{image: a}}}}\nnetworks: {{default: {{name: proxy, {keys}}}}}"
        ))
    };
    assert_eq!(find_peer(create("")), Value::Null);
    assert_eq!(
        find_peer(create("external: true")),
        json!({"matchLabels": {"network.podium.dev/proxy": "true"}})
    );
    assert_eq!(
        find_peer(create("x-podium: {stacks: [wiki]}")),
        json!({"matchLabels": {"kubernetes.io/metadata.name": "wiki"}})
    );
    assert_eq!(find_peer(create("external: true").of_first_release()), json!({}));
}

#[test]
fn ingress_has_https_and_admits_only_the_gateway() {
    let stack =
        Fixture::service("expose: [80], x-podium: {ingress: {host: App.example.org}}").deploy();
    let ingress = stack.find("Ingress", "web");
    assert_eq!(
        ingress["spec"]["tls"],
        json!([{"hosts": ["app.example.org"], "secretName": "web-tls"}])
    );
    assert_eq!(ingress["metadata"]["annotations"][names::ACME], "true");
    let rule = &stack.policy("web")["spec"]["ingress"][1];
    assert_eq!(
        rule["from"][0]["podSelector"]["matchLabels"],
        json!({"app.kubernetes.io/name": "podium-gateway"})
    );
    assert_eq!(rule["ports"], json!([{"port": 80, "protocol": "TCP"}]));
    assert!(Fixture::service("x-podium: {ingress: {host: a.example}}").error().contains("port"));
}

#[test]
fn route_that_exists_only_in_labels_is_refused() {
    let labels = "labels: ['traefik.http.routers.a.rule=Host(`a`)']";
    assert!(Fixture::service(labels).error().contains("x-podium: {ingress"));
    assert!(
        Fixture::service(labels)
            .of_first_release()
            .deploy()
            .warnings()
            .contains("x-podium: {ingress")
    );
}
