//! Stable addresses, and what a stack shares with other stacks, the gateway and its machine.

use anyhow::ensure;
use podium_qemu_tests::scenario::{Rig, Scenario, refused};

use super::{Project, expect_text};

pub(super) const SCENARIOS: &[Scenario] = &[
    ("address outlasts updates and leads to healthy pods", address_is_stable),
    ("names span the stacks of a network, and no others", names_span_stacks),
    ("gateway and machine reach unpublished ports", unpublished_ports_are_reached),
    ("two stacks share a path of the machine", path_of_the_machine_is_shared),
];

const FETCH: &str = "timeout 3 wget -qO-";

fn address_is_stable(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = "
services:
  client: *idle
  app:
    <<: *idle
    command: sh -c 'sleep 3; echo $VERSION >/tmp/index.html; exec httpd -f -p 8123 -h /tmp'
    healthcheck: {test: 'wget -qO- app:8123'}
    deploy: {update_config: {order: start-first}}";
    let project = Project::new(rig, "stable")?;
    project.write(".env", "VERSION=1")?;
    project.deploy(compose)?;
    let address = project.kubectl(rig, "get service app -o jsonpath={.spec.clusterIP}")?;
    let requests = format!(
        "while [ ! -e /tmp/end ]; do {FETCH} {address}:8123 || echo failed; usleep 50000; done >/tmp/results"
    );
    project.exec(rig, "client", &format!("({requests}) >/dev/null 2>&1 &"))?;
    project.write(".env", "VERSION=2")?;
    project.deploy(compose)?;
    project.expect(rig, "client", "touch /tmp/end; sort -u /tmp/results | xargs", "1 2")?;
    project.expect(rig, "client", &format!("{FETCH} app:8123; {FETCH} tasks.app:8123"), "2\n2")?;
    project.run("rm", &[]).map(drop)
}

fn names_span_stacks(rig: &mut Rig) -> anyhow::Result<()> {
    let server = "<<: *idle, command: httpd -f -h /etc";
    let wiki_file = |network: &str| {
        format!(
            "services:\n  app: {{{server}, container_name: books, networks: {{proxy: {{aliases: [pages]}}, default: }}}}\n  db: {{{server}}}\nnetworks: {{proxy: {network}}}"
        )
    };
    let proxy_file = |network: &str| {
        format!(
            "services:\n  edge: {{<<: *idle, networks: [proxy]}}\nnetworks: {{proxy: {network}}}"
        )
    };
    let probe = format!(
        "for name in app books pages db db.wiki; do {FETCH} $name/hostname >/dev/null 2>&1 && echo $name; done | xargs"
    );
    let (wiki, proxy, mut other) =
        (Project::new(rig, "wiki")?, Project::new(rig, "proxy")?, Project::new(rig, "outside")?);
    wiki.deploy(&wiki_file("{external: true}"))?;
    proxy.deploy(&proxy_file("{external: true}"))?;
    proxy.expect(rig, "edge", &probe, "app books pages")?;

    rig.kubectl.run(&["create", "namespace", "outside"])?;
    super::behaviour::act_as_member(rig, &mut other)?;
    refused(other.deploy(&proxy_file("{external: true}")), "only an administrator can admit")?;
    other.deploy(&proxy_file("{external: true, x-podium: {stacks: [wiki]}}"))?;
    other.expect(
        rig,
        "edge",
        &format!("{probe}; {FETCH} app.wiki/hostname || echo closed"),
        "\nclosed",
    )?;
    let output = wiki.deploy(&wiki_file("{external: true, x-podium: {stacks: [outside]}}"))?;
    expect_text(&output, "stack proxy has this network too, but the two do not accept each other")?;
    other.expect(rig, "edge", &probe, "app books pages")?;
    proxy.expect(rig, "edge", &probe, "")?;
    for project in [&wiki, &proxy, &other] {
        project.run("rm", &[])?;
    }
    ensure!(
        !rig.kubectl.run(&["get", "namespaces", "--show-labels"])?.contains("network.podium.dev"),
        "a label remains"
    );
    Ok(())
}

fn unpublished_ports_are_reached(rig: &mut Rig) -> anyhow::Result<()> {
    let compose = "
services:
  app: {<<: *idle, hostname: app, command: httpd -f -p 81 -h /etc, ports: ['127.0.0.1:8181:81'], x-podium: {ingress: {host: app.example, tls: false}}}
  host: {<<: *idle, network_mode: host}
  client: {<<: *idle, extra_hosts: ['machine:host-gateway']}";
    let project = Project::new(rig, "unpublished")?;
    refused(
        project.deploy(&compose.replace(", tls: false", "")),
        "the cluster has no ACME account",
    )?;
    expect_text(&project.deploy(compose)?, "127.0.0.1:8181")?;
    project.expect(rig, "host", &format!("{FETCH} 127.0.0.1:8181/hostname"), "app")?;
    project.expect(
        rig,
        "client",
        &format!("{FETCH} machine:8181/hostname || echo closed"),
        "closed",
    )?;
    let through_gateway = format!("{FETCH} --header 'Host: app.example' machine/hostname");
    rig.until("the Ingress", |rig| {
        project.expect(rig, "client", &through_gateway, "app").map(Some)
    })?;
    project.kubectl(rig, "expose deployment/app --name=own --port=81")?;
    project.deploy(compose)?;
    project.run("rm", &[])?;
    assert_eq!(project.kubectl(rig, "get services,ingresses -o name")?, "service/own\n");
    Ok(())
}

fn path_of_the_machine_is_shared(rig: &mut Rig) -> anyhow::Result<()> {
    let named =
        "services:\n  app: {<<: *idle, volumes: ['media:/media']}\nvolumes: {media: {name: media}}";
    let on_machine = "services:\n  app: {<<: *idle, volumes: [{type: bind, source: /var/media, target: /media, bind: {create_host_path: true}, x-podium: {host_path: true}}]}";
    let (first, second) = (Project::new(rig, "first")?, Project::new(rig, "second")?);
    first.deploy(named)?;
    refused(second.deploy(named), "stack first uses the volume media too")?;
    refused(first.deploy(on_machine), "/media has its data in claim media")?;
    expect_text(&first.run("deploy", &["--empty-volumes"])?, "backups leave it out")?;
    first.deploy(on_machine)?;
    second.deploy(on_machine)?;
    first.exec(rig, "app", "echo film >/media/a")?;
    second.expect(rig, "app", "cat /media/a", "film")?;
    first.run("rm", &["--volumes", "--yes"])?;
    second.run("rm", &[]).map(drop)
}
