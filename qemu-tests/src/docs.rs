//! Pages of `docs/` that people write and programs fill in: what stands between two marks is a program's.
//!
//! [`runner`] runs the commands of a page.

use std::path::Path;

use anyhow::Context as _;

pub mod runner;

/// Replaces what stands between the marks `<!-- NAME: begin -->` and `<!-- NAME: end -->` of a page.
///
/// # Errors
/// The page cannot be read or written, or has no such marks.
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
    fn only_what_stands_between_the_marks_is_replaced() {
        let page = "prose\n<!-- a: begin -->\nold\n<!-- a: end -->\nmore\n";
        let new = filled(page, "a", "new\n").expect("marks");
        assert_eq!(new, "prose\n<!-- a: begin -->\nnew\n<!-- a: end -->\nmore\n");
        assert_eq!(filled(&new, "a", "new\n").expect("marks"), new);
        assert!(filled(page, "b", "new\n").is_err());
    }
}
