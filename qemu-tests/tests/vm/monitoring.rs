//! Runs the commands of the monitoring guide with a real Prometheus.

mod long {
    use anyhow::{Context as _, ensure};
    use podium_qemu_tests::image_recipe::Recipe;
    use podium_qemu_tests::scenario::{Advice, Rig, native_options, project};
    use serde_json::Value;

    /// It stands in for the image that the manifest names.
    const PROMETHEUS: Recipe = Recipe {
        name: "monitoring",
        reference: "docker.io/prom/prometheus:v3.5.0",
        packages: "",
        paths: "",
        ours: "",
        tools: "prometheus",
        command: "prometheus",
    };
    const QUERY: &str =
        "/api/v1/namespaces/monitoring/services/prometheus:9090/proxy/api/v1/query?query=";

    #[test]
    fn manifest_of_the_guide_scrapes_all_targets_and_raises_an_alert() -> anyhow::Result<()> {
        let archive = PROMETHEUS.write()?;
        let mut rig = Rig::boot(&native_options("monitoring", 2)?)?;
        rig.podium(&["image", "load", &archive.display().to_string()])?;
        rig.kubectl.run(&["run", "broken", "--image=absent", "--image-pull-policy=Never"])?;
        let guide = std::fs::read_to_string(project().join("docs/operate/monitoring.md"))?;
        let block = guide.split("```").nth(1).context("the guide has no commands")?;
        let examples = format!("{}/examples/", project().display());
        for line in block.lines().skip(1) {
            rig.follow(&Advice::parse(&line.replace("examples/", &examples))?)?;
        }
        // One voter, and four endpoints on each machine.
        wait_for_value(&mut rig, "sum(up)", "9")?;
        wait_for_value(&mut rig, "count(up)", "9")?;
        wait_for_value(&mut rig, "count(ALERTS%7Breason=%22ImageNotFound%22%7D)", "1")
    }

    fn wait_for_value(rig: &mut Rig, query: &str, expected: &str) -> anyhow::Result<()> {
        rig.until(query, |rig| {
            let response: Value = rig.cluster.api()?.get(&format!("{QUERY}{query}"))?.json()?;
            ensure!(response["data"]["result"][0]["value"][1] == expected, "{response}");
            Ok(Some(()))
        })
    }
}
