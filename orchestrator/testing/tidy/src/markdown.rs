//! Markdown parser for documentation checks: links, anchors and code.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};

use crate::{files, project};

/// The line that marks a documentation page as a guide.
const GUIDE_MARKER: &str = "<!-- guide: a test runs the commands of this page -->";
/// The guide that needs a host of its own, which `make suite ONLY=libvirt` provides.
pub const LIBVIRT_GUIDE: &str = "docs/install/libvirt.md";

/// A parsed Markdown page.
#[derive(Debug, Default)]
pub struct DocPage {
    /// The path, relative to the repository root.
    pub path: PathBuf,
    /// Link and image targets, as written.
    pub links: Vec<String>,
    /// Heading anchors.
    pub anchors: Vec<String>,
    /// Inline code spans.
    pub spans: Vec<String>,
    pub blocks: Vec<Block>,
    /// A test runs the page's commands.
    pub is_guide: bool,
}

/// A code block of a Markdown page.
#[derive(Debug)]
pub struct Block {
    /// The fence's info string; empty if there is none.
    pub language: String,
    pub text: String,
}

/// Parses all Markdown files in the repository, sorted by path.
pub fn all() -> anyhow::Result<Vec<DocPage>> {
    let read = |path: &PathBuf| {
        let text = std::fs::read_to_string(project().join(path));
        Ok(DocPage::read(path, &text.with_context(|| path.display().to_string())?))
    };
    files("*.md")?.iter().map(read).collect()
}

impl DocPage {
    /// Parses a page.
    #[must_use]
    pub fn read(path: &Path, text: &str) -> Self {
        let is_guide = text.lines().any(|line| line == GUIDE_MARKER);
        let mut page = Self { path: path.to_owned(), is_guide, ..Self::default() };
        // Text and language of the current heading or code block.
        let (mut words, mut language) = (String::new(), String::new());
        for event in Parser::new_ext(text, Options::ENABLE_TABLES) {
            match event {
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    page.links.push(dest_url.into_string());
                }
                Event::Start(Tag::Heading { .. }) => words.clear(),
                Event::End(TagEnd::Heading(_)) => page.anchors.push(anchor(&words)),
                Event::Start(Tag::CodeBlock(kind)) => {
                    words.clear();
                    language = match kind {
                        CodeBlockKind::Fenced(language) => language.into_string(),
                        CodeBlockKind::Indented => String::new(),
                    };
                }
                Event::End(TagEnd::CodeBlock) => {
                    page.blocks.push(Block { language: language.clone(), text: words.clone() });
                }
                Event::Code(code) => {
                    words.push_str(&code);
                    page.spans.push(code.into_string());
                }
                Event::Text(text) => words.push_str(&text),
                _ => {}
            }
        }
        page
    }
}

/// Converts a heading to an anchor, as GitHub and GitLab do.
fn anchor(heading: &str) -> String {
    let kept = heading.chars().filter(|it| it.is_alphanumeric() || " -_".contains(*it));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}
