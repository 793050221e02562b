//! Docker's behaviour in the translated objects.

use serde_json::json;

use super::Fixture;
use crate::{Condition, ResolvedImage};

#[test]
fn every_key_that_is_not_honoured_is_reported_with_its_line() {
    let compose = "services:\n  web:\n    image: a\n    enviroment: {}\n    volumes: ['/var/run/docker.sock:/s']\n    deploy:\n      \
                   resources: {limits: {cpu: 1}}\n    networks:\n      default: {ipv4_address: 10.0.0.2}\n    ports: ['10.0.0.1:1:1']";
    let error = Fixture::new(compose).error();
    let places: Vec<&str> = error.lines().map(|line| line.split(": ").next().unwrap()).collect();
    assert_eq!(
        places,
        ["compose.yaml:4", "compose.yaml:5", "compose.yaml:7", "compose.yaml:9", "compose.yaml:10"],
        "{error}"
    );
    let stack = Fixture::service("logging: {driver: local}, x-own: 1").translate().unwrap();
    assert!(stack.warnings().starts_with("compose.yaml:2: logging: has no effect"));
}

#[test]
fn command_and_environment_escape_kubernetes_expansion() {
    let container = Fixture::service(
        "entrypoint: sh -c, command: ['echo $$(A) $$$$'], environment: {'A[0]': '$$(B)'}",
    )
    .translate()
    .unwrap()
    .container("web");
    assert_eq!(container["command"], json!(["sh", "-c"]));
    assert_eq!(container["args"], json!(["echo $$(A) $$$$"]));
    assert_eq!(container["env"], json!([{"name": "A[0]", "value": "$$(B)"}]));
}

#[test]
fn environment_is_in_a_secret_except_for_the_names_of_services() {
    let stack =
        Fixture::service("environment: {PASSWORD: a$$b, DB_HOST: db, DB_URL: 'pg://u:p@db'}")
            .deploy();
    assert_eq!(stack.container("web")["env"], json!([{"name": "DB_HOST", "value": "db"}]));
    let secret = &stack.all("Secret")[0];
    assert_eq!(secret["data"], json!({"PASSWORD": "YSRi", "DB_URL": "cGc6Ly91OnBAZGI="}));
    assert_eq!(
        stack.container("web")["envFrom"][0]["secretRef"]["name"],
        secret["metadata"]["name"]
    );
}

#[test]
fn name_has_a_cluster_ip_unless_the_endpoint_mode_is_dnsrr() {
    let describe = |keys| -> Vec<_> {
        let services = Fixture::service(keys).deploy().all("Service");
        assert!(
            services.iter().all(|service| service["spec"]["publishNotReadyAddresses"].is_null())
        );
        let has_tasks = |service: &serde_json::Value| {
            service["metadata"]["annotations"].to_string().contains("tasks.web")
        };
        services
            .iter()
            .map(|service| (service["spec"]["clusterIP"] == "None", has_tasks(service)))
            .collect()
    };
    assert_eq!(describe(""), [(false, false), (true, true)]);
    assert_eq!(describe("deploy: {endpoint_mode: dnsrr}"), [(true, true)]);
}

#[test]
fn service_may_finish_unless_it_is_always_restarted() {
    for (keys, may_finish) in
        [("", true), ("restart: on-failure", true), ("restart: unless-stopped", false)]
    {
        let stack = Fixture::service(keys).deploy();
        let annotations =
            &stack.find("Deployment", "web")["spec"]["template"]["metadata"]["annotations"];
        assert_eq!(annotations["podium.dev/finish-on-success"] == "true", may_finish, "{keys}");
    }
}

#[test]
fn service_without_ports_resolves_by_all_its_names() {
    let compose = "services:\n  my_db: {image: a, container_name: Main, networks: {default: {aliases: [db.local]}}}\n  web: {image: a, links: ['my_db:sql']}";
    let service = Fixture::new(compose).translate().unwrap().find("Service", "my-db");
    assert_eq!(service["metadata"]["annotations"]["podium.dev/all-ports"], "true");
    assert_eq!(
        service["metadata"]["annotations"]["podium.dev/dns-aliases"],
        "db.local,main,my_db,my_db.shop_default,shop_my_db,sql"
    );
}

#[test]
fn generated_names_give_way_to_those_of_the_file() {
    let compose = "services:\n  web: {image: a}\n  old: {image: a, hostname: shop_web, scale: 2}";
    let stack = Fixture::new(compose).translate().unwrap();
    let aliases = |name| {
        stack.find("Service", name)["metadata"]["annotations"]["podium.dev/dns-aliases"].clone()
    };
    assert_eq!(aliases("web"), "shop-web-1,web.shop_default");
    assert_eq!(aliases("old"), "old.shop_default,shop_old,shop_web");
}

#[test]
fn explicit_group_replaces_the_groups_of_the_image() {
    for (user, policy) in
        [("app:other", json!("Strict")), ("'1:2'", json!("Strict")), ("app", json!(null))]
    {
        let pod = Fixture::service(&format!("user: {user}")).translate().unwrap().pod("web");
        assert_eq!(pod["spec"]["securityContext"]["supplementalGroupsPolicy"], policy, "{user}");
    }
}

#[test]
fn service_is_unhealthy_after_its_start_period_and_retries() {
    let limit = |keys| Fixture::service(keys).translate().unwrap().workloads[0].unhealthy_after;
    let check =
        "healthcheck: {test: 'true', start_period: 1m, interval: 5s, timeout: 2s, retries: 4}";
    assert_eq!(limit(check), Some(std::time::Duration::from_secs(88)));
    // The image may have a start period of its own.
    assert_eq!(limit("healthcheck: {retries: 1}"), None);
}

#[test]
fn ambiguous_name_is_refused() {
    let per_network = "services:\n  a: {image: a, networks: {x: {aliases: [db]}}}\n  b: {image: a, networks: {y: {aliases: [db]}}}\nnetworks: {x: , y: }";
    assert!(Fixture::new(per_network).error().contains("host name db conflicts"));
    assert!(
        Fixture::new("services:\n  a_b: {image: a}\n  a-b: {image: a}")
            .error()
            .contains("Service a-b conflicts")
    );
}

#[test]
fn loopback_port_is_neither_published_nor_admitted() {
    let stack =
        Fixture::service("ports: ['8080:80', '127.0.0.1:5432:5432', '[::1]:1:1', '30001:81/udp']")
            .translate()
            .unwrap();
    assert_eq!(
        stack.find("Service", "web-ports")["spec"]["ports"],
        json!([{"name": "tcp-8080", "port": 8080, "targetPort": "tcp-8080", "protocol": "TCP"}])
    );
    assert_eq!(
        stack.container("web")["ports"][0],
        json!({"name": "tcp-8080", "containerPort": 80, "protocol": "TCP"})
    );
    assert_eq!(stack.find("Service", "web-node-ports")["spec"]["ports"][0]["nodePort"], 30001);
    let open = json!({"ports": [{"port": 80, "protocol": "TCP"}, {"port": 81, "protocol": "UDP"}]});
    assert_eq!(stack.policy("web")["spec"]["ingress"][1], open);
}

#[test]
fn published_port_keeps_its_target_when_another_is_added() {
    let mut fixture = Fixture::service("ports: ['8081:80']");
    fixture.deploy();
    let mut fixture = fixture.with(
        "compose.yaml",
        "services: {web: {image: a, ports: ['8080:80', '8081:80', '8081:80/udp']}}",
    );
    let ports = fixture.deploy().find("Service", "web-ports")["spec"]["ports"].clone();
    let targets: Vec<_> =
        ports.as_array().unwrap().iter().map(|port| &port["targetPort"]).collect();
    assert_eq!(targets, ["tcp-8081", "tcp-8081", "udp-8081"]);
}

#[test]
fn policy_admits_only_shared_networks() {
    let compose = "services:\n  db: {image: a, networks: [back], ports: ['1:1']}\n  off: {image: a, network_mode: none}\n\
                   networks: {back: {internal: true, name: back}}";
    let stack = Fixture::new(compose).translate().unwrap();
    let policy = &stack.policy("db")["spec"];
    assert_eq!(
        policy["ingress"],
        json!([{"from": [{"podSelector": {"matchLabels": {"network.podium.dev/back": "true"}}}]}])
    );
    assert_eq!(policy["policyTypes"], json!(["Ingress", "Egress"]));
    assert_eq!(stack.ports, []);
    let closed = &stack.policy("off")["spec"];
    assert!(closed["ingress"].is_null() && closed["egress"].is_null());
}

#[test]
fn awaited_task_is_a_job_that_precedes_its_dependents() {
    let compose = "services:\n  app: {image: a, depends_on: {migrate: {condition: service_completed_successfully}}}\n  \
                   migrate: {image: a, depends_on: {zdb: {condition: service_healthy}}}\n  zdb: {image: a}";
    let stack = Fixture::new(compose).translate().unwrap();
    let order: Vec<_> = stack
        .workloads
        .iter()
        .map(|workload| (workload.object.name(), workload.object.kind()))
        .collect();
    assert_eq!(order, [("zdb", "Deployment"), ("migrate", "Job"), ("app", "Deployment")]);
    assert_eq!(
        stack.workloads[2].dependencies,
        [("migrate".to_owned(), Condition::Completed)].into()
    );
    assert_eq!(stack.find("Job", "migrate")["spec"]["backoffLimit"], 0);
}

#[test]
fn dependent_restarts_with_its_dependency_only_if_asked() {
    let revisions = |image: &str| {
        let compose = format!(
            "services:\n  a: {{image: {image}}}\n  b: {{image: b, depends_on: {{a: {{restart: true}}}}}}\n  c: {{image: c, depends_on: [a]}}"
        );
        Fixture::new(&compose)
            .translate()
            .unwrap()
            .workloads
            .into_iter()
            .map(|workload| workload.revision)
            .collect::<Vec<_>>()
    };
    let changed: Vec<bool> =
        revisions("old").iter().zip(revisions("new")).map(|(old, new)| *old != new).collect();
    assert_eq!(changed, [true, true, false]);
}

#[test]
fn health_check_is_the_files_or_the_images_and_never_restarts() {
    let container = Fixture::service("healthcheck: {test: a || b, interval: 1m, retries: 5}")
        .translate()
        .unwrap()
        .container("web");
    let expected = json!({"exec": {"command": ["/bin/sh", "-c", "a || b"]}, "periodSeconds": 60, "timeoutSeconds": 30, "failureThreshold": 5});
    assert_eq!(container["readinessProbe"], expected);
    assert!(container["livenessProbe"].is_null());
    let pod = Fixture::service("healthcheck: {retries: 2}").translate().unwrap().pod("web");
    assert_eq!(pod["metadata"]["annotations"]["podium.dev/image-health-check"], r#"{"retries":2}"#);
    assert!(Fixture::service("healthcheck: {disable: true}").translate().unwrap().container("web")["readinessProbe"].is_null());
}

#[test]
fn user_is_a_field_by_number_and_an_annotation_by_name() {
    assert_eq!(
        Fixture::service("user: '5:6'").translate().unwrap().container("web")["securityContext"],
        json!({"runAsUser": 5, "runAsGroup": 6})
    );
    assert_eq!(
        Fixture::service("user: '5:www'").translate().unwrap().pod("web")["metadata"]["annotations"]
            ["podium.dev/user"],
        "5:www"
    );
}

#[test]
fn deploy_sets_replicas_placement_resources_and_rollback() {
    let deploy = "deploy: {replicas: 3, placement: {constraints: ['node.labels.disk != hdd']}, resources: {limits: {cpus: '0.5', memory: 64M}}, \
                  update_config: {parallelism: 2, order: start-first, failure_action: rollback, monitor: 1m}}";
    let stack = Fixture::service(deploy).translate().unwrap();
    let deployment = stack.find("Deployment", "web");
    assert_eq!(deployment["spec"]["replicas"], 3);
    assert_eq!(
        deployment["spec"]["strategy"]["rollingUpdate"],
        json!({"maxSurge": 2, "maxUnavailable": 0})
    );
    assert_eq!(
        deployment["metadata"]["annotations"],
        json!({"podium.dev/roll-back": "true", "podium.dev/roll-back-monitor": "60s", "podium.dev/stack-object": "web"})
    );
    assert_eq!(
        stack.container("web")["resources"],
        json!({"limits": {"cpu": "500m", "memory": "64Mi"}, "requests": {"cpu": "0", "memory": "0"}})
    );
    assert!(
        stack.pod("web")["spec"]["affinity"]
            .to_string()
            .contains(r#"{"key":"disk","operator":"NotIn","values":["hdd"]}"#)
    );
    assert_eq!(
        Fixture::service("deploy: {mode: global}").translate().unwrap().all("DaemonSet").len(),
        1
    );
}

#[test]
fn changed_secret_restarts_only_its_services() {
    let compose = "services:\n  a: {image: a, secrets: [key]}\n  b: {image: b}\nsecrets: {key: {file: key.txt}}";
    let old = Fixture::new(compose).with("key.txt", "old").translate().unwrap();
    let new = Fixture::new(compose).with("key.txt", "new").translate().unwrap();
    assert_eq!(new.all("Secret")[0]["data"]["content"], "bmV3");
    assert_eq!(new.container("a")["volumeMounts"][0]["mountPath"], "/run/secrets/key");
    assert_ne!(old.pod("a"), new.pod("a"));
    assert_eq!(old.pod("b"), new.pod("b"));
}

#[test]
fn built_image_replaces_the_name_in_every_service() {
    let mut fixture = Fixture::new(
        "services:\n  app: {image: own, build: {context: app, args: [A=1], target: run}}\n  worker: {image: own}",
    );
    fixture.settings.built_images.insert("app".to_owned(), "localhost/shop/app:1".to_owned());
    let stack = fixture.translate().unwrap();
    assert_eq!(
        stack.builds[0].options,
        ["--file=/project/app/Dockerfile", "--build-arg=A=1", "--target=run"]
    );
    assert_eq!(stack.container("worker")["image"], "localhost/shop/app:1");
    assert_eq!(stack.container("worker")["imagePullPolicy"], "Never");
}

#[test]
fn policy_of_old_pods_is_not_replaced_when_networks_change() {
    let name_policy = |keys: &str, network: &str| {
        let compose =
            format!("services:\n  web: {{image: a, {keys}}}\nnetworks: {{default: {network}}}");
        Fixture::new(&compose).deploy().policy("web")["metadata"]["name"].take()
    };
    assert_eq!(name_policy("", "{}"), name_policy("tty: true", "{}"));
    assert_ne!(name_policy("ports: ['80:80']", "{}"), name_policy("ports: ['80:81']", "{}"));
    for network in ["{name: other}", "{internal: true}", "{external: true, name: shop_default}"] {
        assert_ne!(name_policy("", "{}"), name_policy("", network));
    }
}

#[test]
fn image_keeps_its_digest_until_a_node_reports_another() {
    let mut fixture = Fixture::service("pull_policy: always");
    for (reported, expected) in [(Some("1"), "app@1"), (None, "app@1"), (Some("2"), "app@2")] {
        let resolved = reported
            .map(|digest| ResolvedImage { digest: digest.to_owned(), node: "n1".to_owned() });
        fixture.settings.resolved_images =
            resolved.map(|image| ("web".to_owned(), image)).into_iter().collect();
        let container = fixture.deploy().container("web");
        assert_eq!(
            json!([container["image"], container["imagePullPolicy"]]),
            json!([expected, "IfNotPresent"])
        );
    }
}

#[test]
fn swarm_service_outlasts_any_number_of_evictions() {
    let policy = "restart_policy: {condition: on-failure, max_attempts: 3}";
    let deploy =
        |mode: &str| Fixture::service(&format!("deploy: {{mode: {mode}, {policy}}}")).deploy();
    assert_eq!(deploy("replicated").all("Deployment").len(), 1);
    assert_eq!(deploy("replicated-job").find("Job", "web")["spec"]["backoffLimit"], 3);
}

#[test]
fn awaited_task_runs_again_when_its_database_changes() {
    let task = |volume: &str| {
        let compose = format!(
            "volumes: {{{volume}: }}\nservices:\n  db: {{image: a, volumes: ['{volume}:/db']}}\n  task: {{image: a, depends_on: [db]}}\n  \
             app: {{image: a, depends_on: {{task: {{condition: service_completed_successfully}}}}}}"
        );
        Fixture::new(&compose).deploy().pod("task")
    };
    assert_ne!(task("old"), task("new"));
}
