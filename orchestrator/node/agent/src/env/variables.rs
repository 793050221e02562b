//! A set of environment variables, and `$(NAME)` expansion within a size limit.

use std::cell::Cell;
use std::collections::BTreeMap;

/// The most that execve(2) accepts for arguments and environment together, with any stack limit.
const BYTES_MAX: usize = 6 << 20;
/// Bookkeeping per variable, so that empty ones count too.
const VARIABLE_BYTES: usize = 32;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum VariableError {
    #[error("env, command and args expand to more than the kernel's limit of {} MiB", BYTES_MAX >> 20)]
    TooLarge,
    #[error("missing value for {}", .0.join(", "))]
    Missing(Vec<String>),
}

/// Ordered environment variables with unique names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Environment {
    /// Each variable's position and value.
    variables: BTreeMap<String, (usize, String)>,
    /// Everything that was set or expanded. Replaced values stay counted, which also bounds the time.
    used_bytes: Cell<usize>,
}

impl Environment {
    /// Sets a variable. An existing variable keeps its position.
    pub(crate) fn set(&mut self, name: &str, value: String) -> Result<(), VariableError> {
        self.charge(VARIABLE_BYTES + name.len() + value.len())?;
        let position =
            self.variables.get(name).map_or(self.variables.len(), |(position, _)| *position);
        self.variables.insert(name.to_owned(), (position, value));
        Ok(())
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(|(_, value)| value.as_str())
    }

    /// All variables in order.
    pub(crate) fn into_pairs(self) -> Vec<(String, String)> {
        let mut variables = Vec::from_iter(self.variables);
        variables.sort_unstable_by_key(|(_, (position, _))| *position);
        variables.into_iter().map(|(name, (_, value))| (name, value)).collect()
    }

    /// Replaces each `$(NAME)` with that variable's value.
    pub(crate) fn expand(&self, text: &str) -> Result<String, VariableError> {
        self.expand_with(text, |_| {})
    }

    /// Expands `$(NAME)` and fails on unset or empty variables, because an empty subPath would expose the entire
    /// volume.
    pub(crate) fn expand_all(&self, text: &str) -> Result<String, VariableError> {
        let mut missing = Vec::new();
        let expanded = self.expand_with(text, |name| {
            if self.get(name).is_none_or(str::is_empty) {
                missing.push(name.to_owned());
            }
        })?;
        if missing.is_empty() { Ok(expanded) } else { Err(VariableError::Missing(missing)) }
    }

    /// Expands `$(NAME)` references as Kubernetes does: `$$` is a literal `$`, and an unknown or unclosed reference
    /// stays as it is. Calls `visit_name` for each reference.
    fn expand_with(
        &self,
        text: &str,
        mut visit_name: impl FnMut(&str),
    ) -> Result<String, VariableError> {
        let mut expanded = String::with_capacity(text.len());
        // The length of the text after the last `)`. Searching it again for each `$(` would take quadratic time.
        let unclosed_bytes = text.rsplit(')').next().map_or(0, str::len);
        let mut rest = text;
        while let Some((before, tail)) = rest.split_once('$') {
            expanded.push_str(before);
            let reference = tail.strip_prefix('(').filter(|tail| tail.len() > unclosed_bytes);
            let Some((name, after)) = reference.and_then(|tail| tail.split_once(')')) else {
                expanded.push('$');
                rest = tail.strip_prefix('$').unwrap_or(tail);
                continue;
            };
            visit_name(name);
            match self.get(name) {
                Some(value) => {
                    self.charge(value.len())?;
                    expanded.push_str(value);
                }
                None => expanded.extend(["$(", name, ")"]),
            }
            rest = after;
        }
        expanded.push_str(rest);
        Ok(expanded)
    }

    fn charge(&self, bytes: usize) -> Result<(), VariableError> {
        self.used_bytes.set(self.used_bytes.get() + bytes);
        if self.used_bytes.get() > BYTES_MAX { Err(VariableError::TooLarge) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubling_stops_at_the_limit() {
        let mut environment = Environment::default();
        environment.set("V", "x".to_owned()).unwrap();
        let doubled =
            (0..24).try_for_each(|_| environment.set("V", environment.expand("$(V)$(V)")?));
        assert_eq!(doubled, Err(VariableError::TooLarge));
        assert_eq!(environment.get("V").map(str::len), Some(1 << 20));
    }

    #[test]
    fn separate_arguments_share_the_limit() {
        let mut environment = Environment::default();
        environment.set("V", "x".repeat(100_000)).unwrap();
        assert_eq!((0..100).map_while(|_| environment.expand("$(V)").ok()).count(), 61);
    }

    #[test]
    fn unclosed_references_stay_text() {
        assert_eq!(Environment::default().expand("$() $(A) $( $$ $(").unwrap(), "$() $(A) $( $ $(");
    }
}
