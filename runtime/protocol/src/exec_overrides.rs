//! The options of `docker exec` that Kubernetes' exec request lacks.
//!
//! They are the first words of the command, so audit logs and admission policies see them:
//! `podium.dev/exec [user=USER[:GROUP]] [workdir=PATH] [env=NAME=VALUE]... -- COMMAND...`.

const MARKER: &str = "podium.dev/exec";
const END: &str = "--";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecOverrides {
    /// `USER` or `USER:GROUP`, by name or number.
    pub user: Option<String>,
    pub working_directory: Option<String>,
    /// `NAME=VALUE`.
    pub variables: Vec<String>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{MARKER} takes user=USER, workdir=PATH and env=NAME=VALUE, then `--` and a command")]
pub struct InvalidOverrides;

impl ExecOverrides {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the command that runs `command` with these options.
    #[must_use]
    pub fn wrap(&self, command: &[String]) -> Vec<String> {
        if self.is_empty() {
            return command.to_vec();
        }
        let mut words = vec![MARKER.to_owned()];
        words.extend(self.user.iter().map(|user| format!("user={user}")));
        words.extend(self.working_directory.iter().map(|path| format!("workdir={path}")));
        words.extend(self.variables.iter().map(|variable| format!("env={variable}")));
        words.push(END.to_owned());
        [&words, command].concat()
    }

    /// Separates the options from the command that [`Self::wrap`] has added them to.
    pub fn split(words: &[String]) -> Result<(Self, &[String]), InvalidOverrides> {
        let mut overrides = Self::default();
        let Some((_, mut rest)) = words.split_first().filter(|(first, _)| *first == MARKER) else {
            return Ok((overrides, words));
        };
        while let Some((word, later)) = rest.split_first() {
            match word.split_once('=') {
                None if word == END && !later.is_empty() => return Ok((overrides, later)),
                Some(("user", user)) => overrides.user = Some(user.to_owned()),
                Some(("workdir", path)) => overrides.working_directory = Some(path.to_owned()),
                Some(("env", variable)) if variable.contains('=') => {
                    overrides.variables.push(variable.to_owned());
                }
                _ => break,
            }
            rest = later;
        }
        Err(InvalidOverrides)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_separated_from_any_command() {
        let command = ["user=x", "--", "a b"].map(str::to_owned);
        let overrides = ExecOverrides {
            user: Some("www:1".to_owned()),
            working_directory: Some("/a=b".to_owned()),
            variables: vec!["A=--".to_owned(), "B=".to_owned()],
        };
        for overrides in [overrides, ExecOverrides::default()] {
            assert_eq!(
                ExecOverrides::split(&overrides.wrap(&command)),
                Ok((overrides, &command[..]))
            );
        }
        for words in [&[MARKER, END][..], &[MARKER, "env=A", END, "sh"], &[MARKER, "sh"]] {
            let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
            assert_eq!(ExecOverrides::split(&words), Err(InvalidOverrides));
        }
    }
}
