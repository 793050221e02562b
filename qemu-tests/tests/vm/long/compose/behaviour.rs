//! Names, networks, ports, dependencies, images and `deploy`.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::ensure;
use podium_local_cluster::debian;
use podium_qemu_tests::scenario::{Rig, Scenario, http_get, refused};

use super::{Project, expect_text};

pub(super) const SCENARIOS: &[Scenario] = &[
    ("names resolve and networks isolate", names_resolve_and_networks_isolate),
    ("ports are published on every machine", ports_are_published_on_every_machine),
    ("dependencies are awaited", dependencies_are_awaited),
    (
        "built image has its files, user and health check",
        built_image_has_its_files_user_and_health_check,
    ),
    ("deploy places, limits and rolls back", deploy_places_limits_and_rolls_back),
    ("team member deploys", team_member_deploys),
    ("team member takes no further port", team_member_takes_no_further_port),
    ("image's VOLUME keeps its data", images_volume_keeps_its_data),
    ("moved tag reaches every pod and rolls back", moved_tag_reaches_every_pod_and_rolls_back),
    (
        "renamed service serves until its successor runs",
        renamed_service_serves_until_its_successor_runs,
    ),
];

fn names_resolve_and_networks_isolate(rig: &mut Rig) -> anyhow::Result<()> {
    let project = Project::new(rig, "names")?;
    project.write("www/index.html", "db")?;
    project.deploy(
        "
services:
  my_db:
    <<: *web
    container_name: Main_DB
    hostname: Db_Host
    volumes: ['./www:/www:ro']
    networks: {back: {aliases: [db.example.org]}}
  app: {<<: *idle, networks: [front, back], links: ['my_db:sql'], extra_hosts: ['fixed:10.1.2.3']}
  proxy: {<<: *idle, networks: [front]}
networks: {front: , back: {internal: true}}",
    )?;
    for name in
        ["my_db", "Main_DB", "Db_Host", "db.example.org", "sql", "tasks.my_db", "my_db.names_back"]
    {
        project.expect(rig, "app", &format!("wget -qO- http://{name}"), "db")?;
    }
    project.expect(rig, "my-db", "hostname", "Db_Host")?;
    project.expect(rig, "app", "grep fixed /etc/hosts | cut -f1", "10.1.2.3")?;
    project.expect(
        rig,
        "proxy",
        "timeout 3 wget -qO- http://my_db || echo isolated",
        "isolated",
    )?;
    let connect = "nc -w 3 kubernetes.default 443 </dev/null && echo open || echo closed";
    project.expect(rig, "app", connect, "open")?;
    project.expect(rig, "my-db", connect, "closed")?;
    project.run("rm", &[])?;

    project.deploy("services: {db: {<<: *web, volumes: ['./www:/www:ro']}, app: *idle}")?;
    let failing = "
services:
  db: {<<: *web, volumes: ['./www:/www:ro'], depends_on: &after {task: {condition: service_completed_successfully}}}
  app: {<<: *idle, depends_on: *after}
  task: {<<: *idle, command: 'false'}
networks: {default: {name: renamed}}";
    refused(project.deploy(failing), "service task has failed")?;
    project.expect(rig, "app", "timeout 3 wget -qO- http://db", "db")?;
    let joining = "services: {app: *idle}\nnetworks: {default: {name: renamed, external: true}}";
    refused(Project::new(rig, "joining")?.deploy(joining), "stack names has this network")?;
    project.run("rm", &[]).map(drop)
}

fn ports_are_published_on_every_machine(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = "services:\n  web: {<<: *web, volumes: ['./www:/www:ro'], ports: ['80:80', '30080:80', '127.0.0.1:8081:80', '81']}";
    let project = Project::new(rig, "ports")?;
    project.write("www/index.html", "published")?;
    expect_text(&project.deploy(compose)?, &format!("{}:80", rig.cluster.address(1)))?;
    for machine in 0..2 {
        for port in [80, 30080] {
            let address = rig.forward_port(machine, port)?;
            rig.until("the port", |_| {
                Ok(http_get(address, "/")?.ends_with("published").then_some(()))
            })?;
        }
        ensure!(
            http_get(rig.forward_port(machine, 8081)?, "/").unwrap_or_default().is_empty(),
            "a loopback port is published"
        );
    }
    expect_text(&project.run("deploy", &["--dry-run"])?, "nothing would change")?;
    refused(
        Project::new(rig, "rival")?.deploy(compose),
        "compose.yaml:5: ports: stack ports has port 80",
    )?;
    let on_host = "services: {web: {<<: *idle, ports: [{target: 80, published: 80, mode: host}]}}";
    refused(Project::new(rig, "rival")?.deploy(on_host), "stack ports has port 80")?;
    refused(rig.kubectl.run(&["get", "namespace", "rival"]), "not found")?;
    project.run("rm", &[])?;
    refused(rig.kubectl.run(&["get", "addresspool", "stack-ports"]), "not found").map(drop)
}

fn dependencies_are_awaited(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = "
services:
  db:
    <<: *idle
    command: sh -c 'sleep 5; mkdir /www; echo ready >/www/index.html; exec httpd -f -h /www'
    healthcheck: {test: 'wget -qO- http://db', interval: 1h}
  migrate:
    <<: *idle
    command: sh -c 'wget -qO- http://db && sleep 2 && echo migrated >>/state/log && exit $CODE'
    volumes: ['state:/state']
    depends_on: {db: {condition: service_healthy}}
  app:
    <<: *idle
    command: sh -c 'cp /state/log /seen; exec sleep 3600'
    volumes: ['state:/state:ro']
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes: {state: }";
    let project = Project::new(rig, "order")?;
    project.write(".env", "CODE=3")?;
    expect_text(
        &refused(project.deploy(compose), "service migrate has failed")?,
        "not deployed yet, because of `depends_on`: app",
    )?;
    project.write(".env", "CODE=0")?;
    project.deploy(compose)?;
    project.expect(rig, "app", "cat /seen", "migrated\nmigrated")?;
    project.deploy(compose)?;
    project.expect(rig, "app", "cat /state/log", "migrated\nmigrated")?;
    expect_text(&project.run("logs", &["migrate"])?, " | ready")?;
    expect_text(&project.run("ps", &[])?, "Completed")?;
    project.run("rm", &["--volumes", "--yes"]).map(drop)
}

/// Writes a build context for BusyBox with the user `app`, its directory /srv, and a health check.
fn write_context(rig: &Rig, project: &Project) -> anyhow::Result<()> {
    let storage = project.path("storage").display().to_string();
    project.write(
        "storage.conf",
        &format!("[storage]\ndriver = 'vfs'\ngraphroot = '{storage}'\nrunroot = '{storage}-run'"),
    )?;
    project.write("app/root/etc/passwd", "app:x:1234:1234::/srv:/bin/sh\n")?;
    project.write("app/root/etc/group", "staff:x:50:\n")?;
    project.write("app/srv/version", "1")?;
    project.write("app/srv/healthy", "")?;
    let dockerfile = "FROM scratch\nCOPY root /\nCOPY --chown=1234:1234 srv /srv\nHEALTHCHECK --interval=1s --retries=2 CMD test -e /srv/healthy\n\
                      CMD [\"/bin/sh\", \"-c\", \"sleep 3600\"]";
    project.write("app/Dockerfile", dockerfile)?;
    let package =
        debian::unpack(&rig.cluster.layout().cache(), "busybox-static", &["busybox-static"])?;
    fs::create_dir(project.path("app/root/bin"))?;
    fs::copy(package.join("bin/busybox"), project.path("app/root/bin/busybox"))?;
    Ok(symlink("busybox", project.path("app/root/bin/sh"))?)
}

fn built_image_has_its_files_user_and_health_check(rig: &mut Rig) -> anyhow::Result<()> {
    // `reader` starts first, with an image that has nothing at the volume's path.
    let compose = "
services:
  reader: {<<: *idle, volumes: ['srv:/shared:ro']}
  app: {build: app, init: true, user: 'app:staff', volumes: ['srv:/srv'], depends_on: [reader]}
volumes: {srv: }";
    let project = Project::new(rig, "built")?;
    write_context(rig, &project)?;
    project.deploy(compose)?;
    project.expect(
        rig,
        "app",
        "id -u; id -g; stat -c %u /srv/version; ls -A /srv",
        "1234\n50\n1234\nhealthy\nversion",
    )?;
    project.expect(rig, "reader", "cat /shared/version", "1")?;
    let output = project.deploy(compose)?;
    ensure!(!output.contains("updated"), "{output}");

    project.write("app/srv/version", "2")?;
    expect_text(&project.deploy(compose)?, "updated deployment/app")?;
    project.expect(rig, "app", "cat /srv/version", "1")?;
    project.exec(rig, "app", "rm /srv/healthy")?;
    rig.until("the image's health check to fail", |_| {
        Ok(project.run("ps", &[])?.contains("Unhealthy").then_some(()))
    })?;
    project.run("rm", &["--volumes", "--yes"])?;
    expect_text(&rig.podium(&["image", "list"])?, "no image is loaded")
}

fn images_volume_keeps_its_data(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = "
services:
  once: {<<: *idle, restart: 'no', command: sh -c 'echo ran >>/log/runs', volumes: ['log:/log']}
  app: {build: app, init: true, depends_on: [once], volumes: ['log:/log:ro']}
volumes: {log: }";
    let project = Project::new(rig, "declared")?;
    write_context(rig, &project)?;
    let dockerfile = fs::read_to_string(project.path("app/Dockerfile"))?;
    project.write("app/Dockerfile", &format!("{dockerfile}\nVOLUME /srv"))?;
    expect_text(&project.deploy(compose)?, "the image of app needs a volume at /srv")?;
    project.expect(rig, "app", "cat /log/runs /srv/version; echo own >/srv/version", "ran\n1")?;
    ensure!(
        project.kubectl(rig, "get replicasets -o name")?.lines().count() == 1,
        "a refused revision remains"
    );

    project.kubectl(rig, "delete pods -l podium.dev/stack-service=app")?;
    ensure!(
        !project.deploy(compose)?.contains("updated"),
        "a second deployment changes the service"
    );
    project.expect(rig, "app", "cat /srv/version", "own")?;
    project.run("rm", &[])?;
    project.deploy(compose)?;
    project.expect(rig, "app", "cat /srv/version", "own")?;

    project.write("app/Dockerfile", &format!("{dockerfile}\nVOLUME /srv/nested"))?;
    refused(project.deploy(compose), "/srv/nested would start empty")?;
    project.expect(rig, "app", "cat /srv/version", "own")?;

    project.write("app/Dockerfile", &dockerfile)?;
    expect_text(&project.deploy(compose)?, "kept persistentvolumeclaim/app--srv-")?;
    project.expect(rig, "app", "cat /srv/version", "1")?;

    project.deploy(&compose.replace("{log: }", "{log: {external: true}}"))?;
    project.run("rm", &["--volumes", "--yes"])?;
    let claims = project.kubectl(rig, "get pvc -o name")?;
    ensure!(claims == "persistentvolumeclaim/log\n", "{claims}");
    project.kubectl(rig, "delete pvc log").map(drop)
}

const MOVING_IMAGE: &str = "localhost/shop:latest";

/// Builds the project's context with this version, and loads it as [`MOVING_IMAGE`].
fn move_tag(rig: &mut Rig, project: &Project, version: &str) -> anyhow::Result<()> {
    project.write("app/srv/version", version)?;
    let archive = project.path(&format!("{version}.tar")).display().to_string();
    let mut buildah = Command::new("buildah");
    buildah.args(["build", "--tag", &format!("oci-archive:{archive}")]).arg(project.path("app"));
    buildah.env("CONTAINERS_STORAGE_CONF", project.path("storage.conf"));
    debian::run(buildah)?;
    rig.podium(&["image", "load", &archive, "--as", MOVING_IMAGE]).map(drop)
}

fn moved_tag_reaches_every_pod_and_rolls_back(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = format!(
        "
services:
  migrate: {{image: {MOVING_IMAGE}, command: [sh, -c, 'cat /srv/version >/data/schema'], volumes: ['data:/data']}}
  app:
    image: {MOVING_IMAGE}
    init: true
    command: [sh, -c, 'grep -v broken /srv/version && sleep 3600']
    volumes: ['data:/data:ro']
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
    deploy: {{replicas: 2, update_config: {{failure_action: rollback}}}}
volumes: {{data: }}"
    );
    let project = Project::new(rig, "moved")?;
    write_context(rig, &project)?;
    move_tag(rig, &project, "1")?;
    project.deploy(&compose)?;
    move_tag(rig, &project, "2")?;
    // As after a drain, the migration's pod is gone and one replica is new.
    project.kubectl(rig, "delete pods -l podium.dev/stack-service=migrate")?;
    let replica = project.kubectl(rig, "get pods -o jsonpath={.items[0].metadata.name}")?;
    project.kubectl(rig, &format!("delete pod {replica}"))?;
    project.kubectl(rig, "rollout status deployment/app")?;
    for index in ["--index=1", "--index=2"] {
        ensure!(
            project.run("exec", &[index, "app", "sh", "-c", "cat /srv/version"])? == "1",
            "a new pod has another image"
        );
    }
    expect_text(&project.deploy(&compose)?, "the image of app has changed")?;
    project.expect(rig, "app", "cat /srv/version /data/schema", "22")?;
    ensure!(
        !project.deploy(&compose)?.contains("updated"),
        "an unchanged image restarts the service"
    );
    move_tag(rig, &project, "broken")?;
    // The second attempt starts from the digest that the rollback has restored.
    for _ in 0..2 {
        refused(project.deploy(&compose), "service app failed, and was rolled back")?;
        project.kubectl(rig, "rollout status deployment/app")?;
        project.expect(rig, "app", "cat /srv/version", "2")?;
    }
    project.run("rm", &["--volumes", "--yes"])?;
    rig.podium(&["image", "unload", MOVING_IMAGE]).map(drop)
}

fn renamed_service_serves_until_its_successor_runs(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = "services:\n  old: {<<: *idle, command: httpd -f -p 81 -h /etc, ports: ['8086:81', '30086:81']}";
    let project = Project::new(rig, "renamed")?;
    project.deploy(compose)?;
    let address = rig.forward_port(1, 8086)?;
    let expect_server = |rig: &mut Rig, name: &str| {
        rig.until(name, |_| Ok(http_get(address, "/hostname")?.contains(name).then_some(())))
    };
    let renamed = compose.replace("old:", "new:");
    let without_image =
        renamed.replace("ports:", "image: localhost/missing, pull_policy: never, ports:");
    refused(project.deploy(&without_image), "the stack was not changed")?;
    let after_task = renamed.replace(
        "ports:",
        "depends_on: {task: {condition: service_completed_successfully}}, ports:",
    );
    refused(
        project.deploy(&format!("{after_task}\n  task: {{<<: *idle, command: 'false'}}")),
        "service task",
    )?;
    expect_server(rig, "old-")?;
    project.deploy(&renamed)?;
    expect_server(rig, "new-")?;
    ensure!(
        project.kubectl(rig, "get deployments -o name")?.trim() == "deployment.apps/new",
        "the old service stays"
    );
    project.run("rm", &[]).map(drop)
}

fn deploy_places_limits_and_rolls_back(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = "
services:
  agent: {<<: *idle, deploy: {mode: global}}
  web:
    <<: *idle
    image: ${IMAGE:-busybox}
    command: ${COMMAND:-httpd -f -p 81 -h /etc}
    ports: ['${PORTS:-8084:81}']
    deploy:
      replicas: 2
      placement: {constraints: [node.hostname == n2]}
      resources: {limits: {memory: 64M}}
      update_config: {order: start-first, failure_action: rollback}";
    let project = Project::new(rig, "swarm")?;
    project.deploy(compose)?;
    let machines = |service: &str| {
        project.kubectl(rig, &format!("get pods -l podium.dev/stack-service={service} --sort-by=.spec.nodeName -o jsonpath={{..nodeName}}"))
    };
    ensure!(
        machines("agent")? == "n1 n2" && machines("web")? == "n2 n2",
        "{}",
        project.run("ps", &[])?
    );
    expect_text(&project.kubectl(rig, "get pods -o jsonpath={..limits.memory}")?, "64Mi")?;
    project.write(".env", "IMAGE=localhost/missing")?;
    let failure = refused(
        project.deploy(&compose.replace("    deploy:\n", "    pull_policy: never\n    deploy:\n")),
        "the stack was not changed",
    )?;
    expect_text(&failure, "localhost/missing")?;
    project.write(".env", "COMMAND=ls /broken\nPORTS=8085:82")?;
    expect_text(
        &refused(project.deploy(compose), "service web failed, and was rolled back")?,
        "/broken",
    )?;
    let address = rig.forward_port(1, 8084)?;
    rig.until("the earlier port", |_| {
        Ok(http_get(address, "/hostname")?.contains("web-").then_some(()))
    })?;
    project.write(".env", "")?;
    project.deploy(compose)?;
    project.run("rm", &[]).map(drop)
}

fn team_member_deploys(rig: &mut Rig) -> anyhow::Result<()> {
    let mut project = Project::new(rig, "blue")?;
    rig.kubectl.run(&["create", "namespace", "blue"])?;
    rig.kubectl.run(&[
        "label",
        "namespace",
        "blue",
        "pod-security.kubernetes.io/enforce=restricted",
    ])?;
    act_as_member(rig, &mut project)?;
    let compose = "services:\n  web: {<<: *web, user: '1000', volumes: ['www:/www'], ports: ['8082:80']}\nvolumes: {www: }";
    refused(
        project.deploy(&compose.replace("user:", "privileged: true, user:")),
        "violates PodSecurity",
    )?;
    ensure!(
        project.kubectl(rig, "get deployments,pvc,services -o name")?.is_empty(),
        "a refused deployment has changed something"
    );
    rig.kubectl.run(&["delete", "addresspools", "--all"])?;
    refused(project.deploy(compose), "An administrator must create an AddressPool")?;
    rig.apply("apiVersion: podium.dev/v1\nkind: AddressPool\nmetadata: {name: nodes}\nspec: {nodeAddresses: true}")?;
    expect_text(&project.deploy(compose)?, ":8082")?;
    project.expect(rig, "web", "echo blue >/www/index.html; wget -qO- http://web", "blue")?;
    project.run("rm", &["--volumes", "--yes"])?;
    rig.kubectl.run(&["delete", "addresspool", "nodes"]).map(drop)
}

/// Makes the project's commands run as a new user who may edit its namespace.
pub(super) fn act_as_member(rig: &Rig, project: &mut Project) -> anyhow::Result<()> {
    project.kubeconfig = project.path("kubeconfig");
    let user = format!("{}-developer", project.stack);
    let kubeconfig = project.kubeconfig.to_string_lossy();
    rig.podium(&[
        "user",
        "add",
        &user,
        "--role=edit",
        "--namespace",
        project.stack,
        "--out",
        &kubeconfig,
    ])
    .map(drop)
}

fn team_member_takes_no_further_port(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = "services:\n  web: {<<: *idle, ports: ['8083:80']}";
    let mut project = Project::new(rig, "green")?;
    project.deploy(compose)?;
    act_as_member(rig, &mut project)?;
    expect_text(&project.deploy(&compose.replace("ports", "tty: true, ports"))?, ":8083")?;
    refused(
        project.deploy(&compose.replace("8083", "80")),
        "only an administrator can add port 80",
    )?;

    project.kubectl(rig, "create service loadbalancer own --tcp=80")?;
    project.kubectl(rig, "annotate service own podium.dev/address-pool=stack-green")?;
    rig.until("the refusal of port 80", |rig| {
        let status = project.kubectl(rig, "get service own -o jsonpath={.status}")?;
        Ok(status.contains("port 80 is not among the ports").then_some(()))
    })?;
    project.kubeconfig = rig.cluster.layout().kubeconfig();
    project.run("rm", &[])?;
    refused(rig.kubectl.run(&["get", "addresspool", "stack-green"]), "not found")?;
    project.kubectl(rig, "delete service own").map(drop)
}
