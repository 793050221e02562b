//! What a page says that a program can check: its links, what they may lead to, and its commands.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};

use crate::{files, project};

/// The pages whose commands are run.
pub const TASKS: &str = "docs/tasks";

/// A page in Markdown.
#[derive(Debug, Default)]
pub struct DocPage {
    /// From the project's folder on.
    pub path: PathBuf,
    /// Where its links and pictures lead, as it writes them.
    pub links: Vec<String>,
    /// Its headings, as links name them.
    pub anchors: Vec<String>,
    /// What it has between backquotes.
    pub spans: Vec<String>,
    /// Its blocks of code.
    pub blocks: Vec<Block>,
}

/// A block of code.
#[derive(Debug)]
pub struct Block {
    /// What stands behind its fence; nothing if it has none.
    pub language: String,
    /// Its lines.
    pub text: String,
}

/// All pages of the project, in the order of their paths.
///
/// # Errors
/// There is no git, or a page cannot be read.
pub fn all() -> anyhow::Result<Vec<DocPage>> {
    let read = |path: &PathBuf| {
        let text = std::fs::read_to_string(project().join(path));
        Ok(DocPage::read(path, &text.with_context(|| path.display().to_string())?))
    };
    files("*.md")?.iter().map(read).collect()
}

impl DocPage {
    /// The page that has this text.
    #[must_use]
    pub fn read(path: &Path, text: &str) -> Self {
        let mut page = Self { path: path.to_owned(), ..Self::default() };
        // Of the heading or the block that is open.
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

/// As GitHub and GitLab make it.
fn anchor(heading: &str) -> String {
    let kept = heading.chars().filter(|it| it.is_alphanumeric() || " -_".contains(*it));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}
