//! Generated sections in documentation pages, delimited by marker comments. [`runner`] runs a page's commands.

use std::path::Path;

use anyhow::Context as _;

pub mod runner;

/// Replaces the text between `<!-- NAME: begin -->` and `<!-- NAME: end -->` in a page. Fails if a marker is missing.
pub fn fill(page: &Path, name: &str, text: &str) -> anyhow::Result<()> {
    let old = std::fs::read_to_string(page).with_context(|| page.display().to_string())?;
    let new = filled(&old, name, text).with_context(|| page.display().to_string())?;
    std::fs::write(page, new).with_context(|| page.display().to_string())
}

fn filled(page: &str, name: &str, text: &str) -> anyhow::Result<String> {
    let [begin, end] = ["begin", "end"].map(|which| format!("<!-- {name}: {which} -->"));
    let (before, rest) = page.split_once(&begin).with_context(|| format!("no {begin}"))?;
    let (_, after) = rest.split_once(&end).with_context(|| format!("no {end}"))?;
    Ok(format!("{before}{begin}\n{text}{end}{after}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fill_replaces_only_text_between_markers() {
        let page = "prose\n<!-- a: begin -->\nold\n<!-- a: end -->\nmore\n";
        let new = filled(page, "a", "new\n").expect("marks");
        assert_eq!(new, "prose\n<!-- a: begin -->\nnew\n<!-- a: end -->\nmore\n");
        assert_eq!(filled(&new, "a", "new\n").expect("marks"), new);
        assert!(filled(page, "b", "new\n").is_err());
    }
}
