//! What test authors do with emulated machines, with a release, and with many clusters at once.

use std::fs;

use anyhow::{Context as _, ensure};
use podium_qemu_tests::scenario::{image, podium, project as repository, refused};

use super::{Project, check_mounts, describe_site_pod};

#[test]
fn emulated_machine_mounts_directories_of_the_host() -> anyhow::Result<()> {
    let project = Project::create()?;
    project.write("site/index.html", "from the host")?;
    project.write("site.yaml", &describe_site_pod("n1", "busybox"))?;
    project.run("mkdir out; podium up --offline --nodes 1 --mount site:/srv/site:ro --mount out:/var/out --apply site.yaml --wait")?;
    check_mounts(&project)?;
    refused(project.run("podium local snapshot save mounted"), "mounts a directory of the host")?;
    // A reboot keeps the servers, and a power cycle replaces them.
    for restart in ["machine reboot n1 --yes --name demo", "local fault power-cycle n1"] {
        project.run(&format!(
            "boot() {{ kubectl get node n1 --request-timeout=5s -o jsonpath={{..bootID}}; }}
             before=$(boot); podium {restart}
             for _ in $(seq 300); do
               after=$(boot) && test $after != $before && kubectl exec site -- true && exit
               sleep 1
             done; exit 1"
        ))?;
        check_mounts(&project)?;
    }
    Ok(())
}

#[test]
fn pod_gets_the_chosen_mtu_and_loads_the_bridge_module() -> anyhow::Result<()> {
    let project = Project::create()?;
    project.write(
        "pod.yaml",
        "{apiVersion: v1, kind: Pod, metadata: {name: nested}, spec: {containers: [
           {name: a, image: busybox, command: [sleep, '1000'], securityContext: {capabilities: {add: [NET_ADMIN]}}}]}}",
    )?;
    project.run("podium up --offline --nodes 1 --mtu 1500 --apply pod.yaml --wait")?;
    // WireGuard takes 60 bytes.
    let mtu = project.run("kubectl exec nested -- cat /sys/class/net/eth0/mtu")?;
    ensure!(mtu == "1440", "{mtu}");
    let is_loaded = || {
        let modules = project.run("kubectl exec nested -- cat /proc/modules")?;
        anyhow::Ok(modules.lines().any(|line| line.starts_with("bridge ")))
    };
    ensure!(!is_loaded()?, "the boot loads a module that Podium does not use");
    project.run("kubectl exec nested -- ip link add docker0 type bridge")?;
    ensure!(is_loaded()?, "the bridge exists without its module");
    Ok(())
}

#[test]
fn failure_tests_of_the_guide_pass() -> anyhow::Result<()> {
    let guide = fs::read_to_string(repository().join("docs/install/test-clusters.md"))?;
    let examples = repository().join("examples/failure-test");
    for name in ["tests/power-loss.sh", "tests/test_power_loss.py"] {
        ensure!(
            guide.contains(&fs::read_to_string(examples.join(name))?),
            "the guide differs from {name}"
        );
    }
    let project = Project::create()?;
    let mut blocks = guide.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    for first_words in ["podium up -f examples/failure-test/", "examples/failure-test/tests/"] {
        let block = blocks.find(|block| block.starts_with(first_words)).context(first_words)?;
        project.run(&format!(
            "export PYTEST_ADDOPTS='-p no:cacheprovider' PYTHONDONTWRITEBYTECODE=1\n{block}"
        ))?;
    }
    ensure!(project.run("ls .podium/clusters")?.is_empty(), "a test has left its cluster");
    Ok(())
}

/// Runs as `nobody`, in a network namespace that has only loopback.
const FIRST_START: &str = r#"
    ip link set lo up
    export HOME=$PWD/home PATH=$PWD/installed/usr/bin:$PWD/tools:/usr/bin:/bin
    cd home
    exec setpriv --reuid=nobody --regid=nogroup --clear-groups sh -ec '
        trap "podium down --force --delete --yes" EXIT
        export KUBECONFIG=$(podium up --offline --nodes 1 --apply ../redis.yaml --apply ../site.yaml --wait \
            --mount site:/srv/site:ro --mount out:/var/out -o json | jq -r .kubeconfig)
        test $(kubectl exec deploy/redis-master -- redis-cli -h redis-master ping) = PONG
        kubectl exec site -- cp /site/index.html /out/copy; test -O out/copy'"#;

#[test]
fn release_starts_without_a_network_and_through_the_github_action() -> anyhow::Result<()> {
    let project = Project::create()?;
    let release = project.path("release").display().to_string();
    podium(&[
        "image",
        "release",
        &release,
        "--image",
        &image()?.display().to_string(),
        "--throw-away-key",
    ])?;
    project.write("home/site/index.html", "from the host")?;
    project.write("site.yaml", &describe_site_pod("n1", "busybox"))?;
    project.write("first-start.sh", FIRST_START)?;
    project.run(
        "grep -q '^busybox-static .*GPL' release/SOURCES.txt
         dpkg-deb -x release/*.deb installed; mkdir tools home/out; cp -L bin/kubectl tools; cp examples/redis.yaml .
         chmod a+rx . tools/kubectl; chown -R nobody home
         unshare --net sh -e first-start.sh",
    )?;

    project.write(
        "checkout/rig.yaml",
        "{nodes: 1, offline: true, provider: native, apply: [../redis.yaml], wait: true}",
    )?;
    let action = "export RELEASE=file://$PWD/release FILE=rig.yaml RUNNER_TEMP=$PWD GITHUB_PATH=$PWD/path GITHUB_ENV=$PWD/env HOME=$PWD/runner
        unset XDG_STATE_HOME XDG_CACHE_HOME XDG_DATA_HOME; cd checkout";
    let foreign_key = "openssl genpkey -algorithm ed25519 | openssl pkey -pubout >other.pub";
    let start = "sh ../examples/setup-podium/start.sh";
    refused(
        project.run(&format!("{action}; {foreign_key}; KEY=other.pub {start} >&2")),
        "Verification Failure",
    )?;
    project
        .run(&format!(
            r#"{action}; trap 'podium down --force --delete --yes' EXIT
        KEY=../release/THROW-AWAY-KEY.pub {start}
        export $(cat ../env) PATH=$(cat ../path):$PATH
        test $(kubectl exec deploy/redis-master -- redis-cli ping) = PONG"#
        ))
        .map(drop)
}

/// Starts and deletes `clusters` at once, `rounds` times. Every third start is interrupted, each at another time.
fn check_parallel_starts(provider: &str, clusters: u32, rounds: u32) -> anyhow::Result<()> {
    let project = Project::create()?;
    project.write(
        "rig.yaml",
        &format!(
            "{{provider: {provider}, nodes: 1, offline: true, forward: ['0:80', '0:53/udp']}}"
        ),
    )?;
    for round in 0..rounds {
        let cycle = |cluster: u32| {
            let number = round * clusters + cluster;
            let up = format!("podium up -f rig.yaml --name c{cluster}");
            let start = match number % 3 {
                0 => format!(
                    "timeout -s {} {}.{} {up} || true",
                    ["INT", "KILL"][(number % 2) as usize],
                    number % 4,
                    1 + number % 7
                ),
                _ => up,
            };
            project.run(&format!("{start}; podium down --name c{cluster} --force --delete --yes"))
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> =
                (0..clusters).map(|cluster| scope.spawn(move || cycle(cluster))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("no panic").map(drop))
        })?;
        // A process names the directory in its arguments. Only processes hold ports.
        let left = project.run(
            r#"ls -A .podium/clusters; find .podium/registry -name '*.yml'; losetup --list --noheadings | grep -F "$PWD" || true
               root=$PWD; cd /; ps -eo pid,args | ROOT=$root awk 'index($0, ENVIRON["ROOT"])'"#,
        )?;
        ensure!(left.is_empty(), "round {round} has left:\n{left}");
    }
    Ok(())
}

#[test]
fn parallel_native_clusters_leave_nothing() -> anyhow::Result<()> {
    check_parallel_starts("native", 8, 20)
}

#[test]
fn parallel_emulated_clusters_leave_nothing() -> anyhow::Result<()> {
    check_parallel_starts("qemu", 2, 5)
}
