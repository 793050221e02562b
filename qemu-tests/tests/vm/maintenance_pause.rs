//! A cloud's maintenance pause: the machine loses its traffic and keeps its pods and volumes.

mod long {
    use std::time::{Duration, Instant};

    use anyhow::{Context as _, ensure};
    use podium_local_cluster::links::{LinkEnd, LinkFault};
    use podium_qemu_tests::postgres::{Database, POD};
    use podium_qemu_tests::scenario::Rig;

    const OUTAGE: Duration = Duration::from_secs(30);
    const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {selector: {app: db}, ports: [{port: 5432}]}}";
    const ENDPOINT_IS_READY: &[&str] = &[
        "get",
        "endpointslices",
        "-l",
        "kubernetes.io/service-name=db",
        "-o",
        "jsonpath={.items[*].endpoints[*].conditions.ready}",
    ];

    /// Only the DMI data says "cloud". The machines have their config, so they never ask for a metadata service.
    #[test]
    fn cloud_default_outlasts_a_pause_and_a_partition() -> anyhow::Result<()> {
        let mut rig = Rig::prepare(&Database::machines("vm-pause")?)?;
        for machine in rig.cluster.machines() {
            machine.set_product_name("OpenStack Nova");
        }
        rig.cluster.power_on()?;
        rig.wait_ready()?;
        two_outages(&mut rig).with_context(|| rig.cluster.consoles())
    }

    fn two_outages(rig: &mut Rig) -> anyhow::Result<()> {
        let database = Database::start(rig)?;
        rig.apply(SERVICE)?;
        let (machine, before) = (database.serving(rig)?, serving_container(rig)?);
        let observer = rig.kubectl_of((machine + 1) % 3)?;
        for is_pause in [true, false] {
            if is_pause {
                rig.cluster.machine(machine).pause()?;
            } else {
                rig.cluster
                    .change_links(&LinkFault::Partition(vec![vec![LinkEnd::Machine(machine)]]))?;
            }
            let began = Instant::now();
            let is_withdrawn = || observer.run(ENDPOINT_IS_READY).map(|it| it.trim() == "false");
            rig.until("the endpoint's removal", |_| Ok(is_withdrawn()?.then_some(())))?;
            println!("the endpoint was removed after {:.1?}", began.elapsed());
            rig.throughout(OUTAGE.saturating_sub(began.elapsed()), |_| {
                is_withdrawn()?.then_some(()).context("the endpoint is back too early")
            })?;
            if is_pause {
                rig.cluster.machine(machine).resume()?;
            } else {
                rig.cluster.change_links(&LinkFault::Heal(None))?;
            }
            rig.wait_for_open_nodes()?;
            ensure!(database.settle(rig)? == machine, "the database has moved");
            let after = serving_container(rig)?;
            ensure!(after == before, "the container {before} was replaced by {after}");
        }
        Ok(())
    }

    /// Waits for the endpoint, and returns the pod's uid and restart count.
    fn serving_container(rig: &mut Rig) -> anyhow::Result<String> {
        rig.until("the endpoint", |rig| {
            Ok((rig.kubectl.run(ENDPOINT_IS_READY)?.trim() == "true").then_some(()))
        })?;
        let identity = "jsonpath={.metadata.uid}/{.status.containerStatuses[0].restartCount}";
        rig.kubectl.run(&["get", "pod", POD, "-o", identity])
    }
}
