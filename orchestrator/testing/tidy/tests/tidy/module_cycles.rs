//! Checks that the API server's top-level modules do not depend on each other in a cycle. Test code is exempt.

use std::collections::{BTreeMap, BTreeSet};

use podium_tidy::{files, project};

const SOURCE: &str = "orchestrator/api/server/src";

/// Maps each module to the modules that it uses, each with one file in which the use occurs.
type Graph = BTreeMap<String, BTreeMap<String, String>>;

fn identifier(text: &str) -> &str {
    let mut words = text.trim_start().split(|it: char| !it.is_alphanumeric() && it != '_');
    words.next().unwrap_or_default()
}

/// The first segment of a path, or of each path in a `{...}` group.
fn first_segments(path: &str) -> Vec<&str> {
    let (mut segments, mut depth) = (vec![identifier(path)], 0);
    for (index, character) in path.char_indices() {
        depth += i32::from(character == '{') - i32::from(character == '}');
        match (depth, character) {
            (0, _) => break,
            (1, '{' | ',') => segments.push(identifier(&path[index + 1..])),
            _ => {}
        }
    }
    segments.retain(|it| !it.is_empty());
    segments
}

/// Builds the module dependency graph. `sources` maps paths relative to `src` to their text.
fn graph(sources: &BTreeMap<String, String>) -> Graph {
    let mut reexports = BTreeMap::new();
    for path in sources["lib.rs"].split("\npub use ").skip(1) {
        let (path, _) = path.split_once(';').expect("a use declaration");
        let (_, names) = path.rsplit_once("::").expect("a path");
        reexports.extend(first_segments(names).into_iter().map(|name| (name, identifier(path))));
    }
    let mut graph = Graph::new();
    for (file, text) in sources.iter().filter(|(file, _)| !file.contains("/tests")) {
        let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
        let code: String = lines.filter(|line| !line.trim_start().starts_with("//")).collect();
        let (module, root) = (identifier(file), "super::".repeat(file.split('/').count()));
        let paths = code.split("crate::").skip(1).chain(code.split(&root).skip(1));
        let used = paths.flat_map(first_segments).map(|it| *reexports.get(it).unwrap_or(&it));
        let edges = used.filter(|it| *it != module).map(|it| (it.to_owned(), file.clone()));
        graph.entry(module.to_owned()).or_default().extend(edges);
    }
    graph
}

fn reaches<'a>(graph: &'a Graph, from: &'a str, to: &str, visited: &mut BTreeSet<&'a str>) -> bool {
    let mut next = graph.get(from).into_iter().flat_map(BTreeMap::keys);
    from == to || (visited.insert(from) && next.any(|it| reaches(graph, it, to, visited)))
}

fn cyclic_edges(graph: &Graph) -> Vec<String> {
    let edges = graph.iter().flat_map(|(from, all)| all.iter().map(move |edge| (from, edge)));
    edges
        .filter(|(from, (to, _))| reaches(graph, to, from, &mut BTreeSet::new()))
        .map(|(_, (to, file))| format!("{file} uses {to}"))
        .collect()
}

#[test]
fn api_server_has_no_module_cycle() -> anyhow::Result<()> {
    let mut sources = BTreeMap::new();
    for file in files(&format!("{SOURCE}/*.rs"))? {
        let text = std::fs::read_to_string(project().join(&file))?;
        sources.insert(file.strip_prefix(SOURCE)?.display().to_string(), text);
    }
    let graph = graph(&sources);
    assert!(graph["http"].contains_key("pipeline"), "the imports were not parsed");
    let edges = cyclic_edges(&graph).join("\n");
    assert!(
        edges.is_empty(),
        "cycle in {SOURCE}; move the shared item to a lower module:\n{edges}"
    );
    Ok(())
}

#[test]
fn cycle_is_found_through_groups_reexports_and_relative_paths() {
    let sources = [
        ("lib.rs", "\npub use b::{B, Other};"),
        ("a.rs", "use crate::{d::{x, y}, B};"),
        ("b/inner.rs", "fn f() { super::super::c::f() }"),
        ("c.rs", "use crate::a::A;"),
        ("d.rs", "//! See [`crate::a`].\nmod tests {\nuse crate::a;\n}"),
    ];
    let graph = graph(&sources.map(|(file, text)| (file.to_owned(), text.to_owned())).into());
    assert_eq!(cyclic_edges(&graph), ["a.rs uses b", "b/inner.rs uses c", "c.rs uses a"]);
}
