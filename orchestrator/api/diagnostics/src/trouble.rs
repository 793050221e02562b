//! What is told, and how its sentences are made.

use jiff::Timestamp;
use podium_types::namespace::SYSTEM;
use podium_types::time::print_time;
use serde_json::{Value, json};

use crate::Reason;

/// Of what others have said, so much is quoted…
const QUOTED_LETTERS_MAX: usize = 400;
/// …and no sentence is longer than this, whatever names are in it.
const LETTERS_MAX: usize = 900;

/// How bad it is, the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Something does not serve.
    Critical,
    /// Somebody has to act.
    Warning,
    /// It goes on by itself, or is as somebody wants it for now.
    Waiting,
    /// Nothing is wrong.
    Fine,
}

/// An object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectRef {
    /// `Deployment`
    pub kind: String,
    /// Empty for what is of the whole cluster.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

/// How an object is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trouble {
    /// `deployment.web`. Further troubles of the same object have their reason behind a colon.
    pub name: String,
    /// Where it is listed.
    pub namespace: String,
    /// Of what.
    pub about: ObjectRef,
    /// How bad it is.
    pub severity: Severity,
    /// The first cause, in one word.
    pub reason: Reason,
    /// The same in one sentence.
    pub cause: String,
    /// What to do.
    pub next: String,
    /// When it began, if that is known.
    pub since: Option<Timestamp>,
    /// How many pods or machines have it.
    pub affected: usize,
    /// Whether it follows from another that is listed too.
    pub(crate) follows: bool,
}

/// A cause, before it is known of what it will be told: a pod's is told of its Deployment and of its Service, too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Finding {
    pub(crate) severity: Severity,
    pub(crate) reason: Reason,
    /// A clause that stands by itself, for one pod as for many: `the registry has no image x`.
    pub(crate) because: String,
    pub(crate) next: String,
    pub(crate) since: Option<Timestamp>,
}

impl ObjectRef {
    pub(crate) fn new(kind: &str, namespace: &str, name: &str) -> Self {
        Self { kind: word(kind), namespace: namespace.to_owned(), name: word(name) }
    }

    /// That nothing is wrong with it; `how` follows its name.
    pub(crate) fn fine(&self, how: &str) -> Trouble {
        let finding = Finding::new(Reason::Fine, "", "").with(Severity::Fine);
        Trouble { affected: 0, ..finding.told(self, &format!("{self} {how}")) }
    }
}

impl std::fmt::Display for ObjectRef {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} {}", self.kind, self.name)
    }
}

impl Finding {
    /// One that somebody has to act on.
    pub(crate) fn new(reason: Reason, because: impl Into<String>, next: impl Into<String>) -> Self {
        let (because, next) = (because.into(), next.into());
        Self { severity: Severity::Warning, reason, because, next, since: None }
    }

    /// One that goes on by itself.
    pub(crate) fn waiting(reason: Reason, because: impl Into<String>) -> Self {
        Self::new(reason, because, "Wait").with(Severity::Waiting)
    }

    pub(crate) fn with(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }

    pub(crate) fn since(self, since: Option<Timestamp>) -> Self {
        Self { since: since.or(self.since), ..self }
    }

    pub(crate) fn rank(&self) -> (Severity, Reason) {
        (self.severity, self.reason)
    }

    /// The sentence that begins with `what`, and goes on with the cause.
    pub(crate) fn told(self, about: &ObjectRef, what: &str) -> Trouble {
        let colon = if self.because.is_empty() { "" } else { ": " };
        let namespace = if about.namespace.is_empty() { SYSTEM } else { &about.namespace };
        Trouble {
            name: format!("{}.{}", about.kind.to_lowercase(), about.name),
            namespace: namespace.to_owned(),
            about: about.clone(),
            severity: self.severity,
            reason: self.reason,
            cause: sentence(&format!("{what}{colon}{}", self.because)),
            next: sentence(&self.next),
            since: self.since,
            affected: 1,
            follows: false,
        }
    }
}

impl Trouble {
    /// As the API serves it.
    #[must_use]
    pub fn to_object(&self) -> Value {
        let ObjectRef { kind, namespace, name } = &self.about;
        let mut object = json!({
            "apiVersion": "podium.dev/v1", "kind": "Trouble",
            "metadata": {"name": self.name, "namespace": self.namespace},
            "about": {"kind": kind, "namespace": namespace, "name": name},
            "severity": format!("{:?}", self.severity), "reason": self.reason.as_str(),
            "cause": self.cause, "next": self.next, "affected": self.affected,
        });
        if let Some(since) = self.since {
            object["since"] = json!(print_time(since));
        }
        object
    }

    pub(crate) fn is_wrong(&self) -> bool {
        self.severity != Severity::Fine
    }

    pub(crate) fn rank(&self) -> (Severity, bool, Reason) {
        (self.severity, self.follows, self.reason)
    }

    /// As the cause of another.
    pub(crate) fn into_finding(self) -> Finding {
        let Self { severity, reason, cause, next, since, .. } = self;
        Finding { severity, reason, because: cause, next, since }
    }
}

/// The troubles of one object, the worst first, each with a name of its own.
pub(crate) fn of_one(mut troubles: Vec<Trouble>) -> Vec<Trouble> {
    troubles.sort_by_key(Trouble::rank);
    for further in troubles.iter_mut().skip(1) {
        further.name = format!("{}:{}", further.name, further.reason.as_str().to_lowercase());
    }
    troubles
}

/// What somebody else has said, as a part of a sentence.
pub(crate) fn quote(said: &str) -> String {
    line(said, QUOTED_LETTERS_MAX)
}

/// A name that somebody else has given, without what a shell would obey: people copy the commands that they are told.
pub(crate) fn word(said: &str) -> String {
    let is_plain = |it: &char| it.is_ascii_alphanumeric() || "._/-".contains(*it);
    said.chars().filter(is_plain).take(253).collect()
}

/// The text between two others.
pub(crate) fn between<'a>(text: &'a str, before: &str, after: &str) -> Option<&'a str> {
    Some(text.split_once(before)?.1.split_once(after)?.0)
}

fn sentence(text: &str) -> String {
    let text = line(text, LETTERS_MAX);
    if text.is_empty() { text } else { text + "." }
}

fn line(text: &str, letters_max: usize) -> String {
    let words = text.split(|it: char| it.is_whitespace() || it.is_control());
    let mut letters = words.filter(|it| !it.is_empty()).flat_map(|it| it.chars().chain([' ']));
    let taken: String = letters.by_ref().take(letters_max).collect();
    let cut = if letters.next().is_some() { "…" } else { "" };
    format!("{}{cut}", taken.trim_end_matches([' ', '.']))
}
