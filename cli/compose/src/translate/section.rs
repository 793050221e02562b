//! Typed access to the mappings of a project, which records the keys that were read and collects all errors.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use super::unsupported::{self, Verdict};
use crate::document::Node;
use crate::error::{Error, ErrorKind, Location, Warning};
use crate::scalars::{parse_bytes, parse_duration, parse_flag};

#[derive(Default)]
pub(super) struct Report {
    /// See [`super::Existing::is_from_first_release`].
    is_lenient: bool,
    errors: RefCell<Vec<Error>>,
    warnings: RefCell<BTreeSet<Warning>>,
}

impl Report {
    pub(super) fn new(is_lenient: bool) -> Self {
        Self { is_lenient, ..Self::default() }
    }

    /// Refuses a difference that breaks the application, and that 0.4.0 accepted. A stack of that release gets a warning.
    pub(super) fn reject_difference(&self, location: &Location, message: String) {
        if self.is_lenient {
            self.warn(location, message);
        } else {
            self.fail(location.error(ErrorKind::Incompatible(message)));
        }
    }

    pub(super) fn fail(&self, error: Error) {
        self.errors.borrow_mut().push(error);
    }

    pub(super) fn refuse(&self, location: &Location, advice: &'static str) {
        self.fail(location.error(ErrorKind::Unsupported(advice)));
    }

    pub(super) fn warn(&self, location: &Location, message: impl Into<String>) {
        self.warnings.borrow_mut().insert(location.warning(message));
    }

    /// Records an error, so that the translation can go on to find others.
    pub(super) fn check<T>(&self, result: Result<T, Error>) -> Option<T> {
        result.map_err(|error| self.fail(error)).ok()
    }

    pub(super) fn finish(self) -> Result<BTreeSet<Warning>, Vec<Error>> {
        let mut errors = self.errors.into_inner();
        errors.sort_by_cached_key(|error| (error.location.clone(), error.to_string()));
        // An anchor repeats its errors for every service.
        errors.dedup_by_key(|error| error.to_string());
        if errors.is_empty() { Ok(self.warnings.into_inner()) } else { Err(errors) }
    }
}

/// A mapping. When it is dropped, each key that was not read is reported. An accessor reports an invalid value and
/// returns `None`.
pub(super) struct Section<'a> {
    /// The name under which [`unsupported`] lists this mapping's keys.
    kind: &'static str,
    pub(super) node: &'a Node,
    pub(super) report: &'a Report,
    read: RefCell<BTreeSet<&'static str>>,
}

impl<'a> Section<'a> {
    pub(super) fn new(kind: &'static str, node: &'a Node, report: &'a Report) -> Self {
        report.check(node.check_map());
        Self { kind, node, report, read: RefCell::default() }
    }

    /// Marks keys as honoured that need no translation, or that are read elsewhere.
    pub(super) fn accept(&self, keys: &[&'static str]) {
        self.read.borrow_mut().extend(keys);
    }

    pub(super) fn take(&self, key: &'static str) -> Option<&'a Node> {
        self.accept(&[key]);
        self.node.get(key)
    }

    pub(super) fn locate(&self, key: &str) -> &'a Location {
        &self.node.get(key).unwrap_or(self.node).location
    }

    pub(super) fn fail(&self, kind: ErrorKind) {
        self.report.fail(self.node.location.error(kind));
    }

    pub(super) fn refuse(&self, key: &str, advice: &'static str) {
        self.report.refuse(self.locate(key), advice);
    }

    pub(super) fn warn(&self, key: &str, message: impl Into<String>) {
        self.report.warn(self.locate(key), message);
    }

    /// Reads a scalar. An empty one, as from an unset variable, counts as absent.
    pub(super) fn text(&self, key: &'static str) -> Option<String> {
        self.report.check(self.take(key)?.text()).filter(|text| !text.is_empty())
    }

    pub(super) fn parse<T>(
        &self,
        key: &'static str,
        expected: &'static str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let text = self.text(key)?;
        self.report.check(parse(&text).ok_or_else(|| self.locate(key).invalid(&text, expected)))
    }

    pub(super) fn flag(&self, key: &'static str) -> Option<bool> {
        self.parse(key, "true or false", parse_flag)
    }

    pub(super) fn is_true(&self, key: &'static str) -> bool {
        self.flag(key) == Some(true)
    }

    pub(super) fn count(&self, key: &'static str) -> Option<i32> {
        self.parse(key, "a whole number of at least 0", |text| {
            text.parse().ok().filter(|count| *count >= 0)
        })
    }

    pub(super) fn duration(&self, key: &'static str) -> Option<Duration> {
        self.parse(key, "a duration such as `1m30s`", parse_duration)
    }

    /// Reads a duration, rounded up to whole seconds.
    pub(super) fn seconds(&self, key: &'static str) -> Option<i32> {
        Some(self.duration(key)?.as_nanos().div_ceil(1_000_000_000).try_into().unwrap_or(i32::MAX))
    }

    pub(super) fn bytes(&self, key: &'static str) -> Option<u64> {
        self.parse(key, "a size such as `512m`", parse_bytes)
    }

    pub(super) fn choice(
        &self,
        key: &'static str,
        expected: &'static str,
        choices: &[&'static str],
    ) -> Option<&'static str> {
        self.parse(key, expected, |text| choices.iter().copied().find(|choice| *choice == text))
    }

    pub(super) fn items(&self, key: &'static str) -> &'a [Node] {
        self.take(key).and_then(|list| self.report.check(list.check_list())).unwrap_or_default()
    }

    pub(super) fn located_texts(&self, key: &'static str) -> Vec<(String, &'a Location)> {
        self.items(key)
            .iter()
            .filter_map(|item| Some((self.report.check(item.text())?, &item.location)))
            .collect()
    }

    pub(super) fn texts(&self, key: &'static str) -> Vec<String> {
        self.located_texts(key).into_iter().map(|(text, _)| text).collect()
    }

    /// Reads a mapping of strings, without the keys that have no value.
    pub(super) fn pairs(&self, key: &'static str) -> Vec<(&'a str, String)> {
        let entries = self.take(key).into_iter().flat_map(Node::entries);
        entries.filter_map(|(name, value)| Some((name.as_str(), value.as_text()?))).collect()
    }

    pub(super) fn section(&self, key: &'static str) -> Option<Self> {
        Some(Self::new(key, self.take(key)?, self.report))
    }

    pub(super) fn sections(&self, key: &'static str, kind: &'static str) -> Vec<Self> {
        self.items(key).iter().map(|item| Self::new(kind, item, self.report)).collect()
    }

    pub(super) fn named_sections(
        &self,
        key: &'static str,
        kind: &'static str,
    ) -> Vec<(&'a str, Self)> {
        let entries = self.take(key).into_iter().flat_map(Node::entries);
        entries.map(|(name, node)| (name.as_str(), Self::new(kind, node, self.report))).collect()
    }
}

impl Drop for Section<'_> {
    /// Reports each key that the translation has not read: as unknown, as having no effect, or as unsupported.
    fn drop(&mut self) {
        for (key, node) in self.node.entries() {
            let is_extension = key.starts_with("x-") && key != "x-podium";
            if is_extension || self.read.borrow().contains(key.as_str()) {
                continue;
            }
            match unsupported::judge(self.kind, key) {
                None => self.report.fail(node.location.error(ErrorKind::UnknownKey)),
                Some(_) if unsupported::is_unset(node) => {}
                Some(Verdict::Harmless(reason)) => {
                    self.report.warn(&node.location, format!("has no effect: {reason}"));
                }
                Some(Verdict::Refused(advice)) => self.report.refuse(&node.location, advice),
            }
        }
    }
}
