//! Metric names. Many appear only in certain cluster states, so they are collected from string literals in the source.
//! The machine and container collectors compose their names, and are run instead.

use std::fs;
use std::path::Path;
use std::time::Duration;

use podium_telemetry::{Exposition, containers, machine};

use super::{Surface, repository};

/// The first word of every metric name.
const NAMESPACES: &[&str] = &[
    "apiserver",
    "container",
    "coredns",
    "etcd",
    "kubelet",
    "kubernetes",
    "node",
    "pod",
    "podium",
    "process",
    "scheduler",
];
/// Source text that precedes a metric name.
const DECLARATIONS: [&str; 4] = [".counter(", ".gauge(", ".histogram(", "\"# TYPE "];
/// Enough of procfs for the collector to compose each kind of name.
const PROCFS: [(&str, &str); 5] = [
    ("loadavg", "1 1 1"),
    ("meminfo", "MemTotal: 1 kB\nMemAvailable: 1 kB\nActive(anon): 1 kB\nHugePages_Total: 1"),
    ("pressure/cpu", "some total=1\nfull total=1"),
    ("pressure/io", "some total=1\nfull total=1"),
    ("pressure/memory", "some total=1\nfull total=1"),
];

#[test]
fn metric_names_match_their_snapshot() -> anyhow::Result<()> {
    let (mut surface, mut page) = (Surface::default(), Exposition::default());
    let procfs = tempfile::tempdir()?;
    fs::create_dir(procfs.path().join("pressure"))?;
    PROCFS.iter().try_for_each(|(name, text)| fs::write(procfs.path().join(name), text))?;
    machine::write(&mut page, procfs.path(), Duration::ZERO);
    containers::write(&mut page, procfs.path(), &[]);
    let text = page.into_text();
    for (name, _) in text.lines().filter_map(|it| it.strip_prefix("# TYPE ")?.split_once(' ')) {
        surface.add(name, []);
    }
    for directory in ["common", "netstack", "orchestrator", "runtime"] {
        scan(&mut surface, &repository().join(directory))?;
    }
    surface.check("metrics.txt")
}

fn scan(surface: &mut Surface, path: &Path) -> anyhow::Result<()> {
    if path.file_stem().is_some_and(|name| name == "tests" || name == "testing") {
        return Ok(());
    }
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| scan(surface, &entry?.path()));
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return Ok(());
    }
    let text = fs::read_to_string(path)?;
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let declared = DECLARATIONS.iter().flat_map(|it| code.split(it).skip(1));
    let declared: Vec<&str> = declared.map(str::trim_start).collect();
    let file = path.display().to_string();
    for rest in &declared {
        anyhow::ensure!(
            !rest.starts_with('&') || file.contains("/telemetry/src/"),
            "{file} composes a metric name: write it as one string literal"
        );
        if let Some((name, _)) = rest.strip_prefix('"').and_then(|it| it.split_once('"')) {
            anyhow::ensure!(
                is_metric(name),
                "add the prefix of {name} to NAMESPACES in {}",
                file!()
            );
        }
    }
    if !declared.is_empty() {
        let in_type_lines = declared.iter().filter_map(|rest| rest.split(' ').next());
        let names = code.split('"').chain(in_type_lines).filter(|it| is_metric(it));
        names.for_each(|name| surface.add(name, []));
    }
    Ok(())
}

fn is_metric(text: &str) -> bool {
    text.split_once('_').is_some_and(|(namespace, _)| NAMESPACES.contains(&namespace))
        && text.chars().all(|it| it.is_ascii_alphanumeric() || it == '_')
}
