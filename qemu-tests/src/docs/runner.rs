//! Runs the shell commands of a documentation page in bash and checks their documented output.
//!
//! Commands with expected output are retried until it matches; the others run once. Exported variables and background commands (`&`) last
//! until the end of the page.

use std::ffi::OsString;
use std::fs::File;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use podium_local_cluster::process::Child;
use podium_tidy::markdown::DocPage;
use podium_tidy::steps::{self, Step};

use crate::scenario::WAIT_TIMEOUT;

/// Retry interval. Faster polling would take CPU time from the cluster.
const PAUSE: Duration = Duration::from_secs(1);

/// The environment in which a page's commands run.
#[derive(Debug)]
pub struct DocRunner {
    /// The working directory.
    pub folder: PathBuf,
    /// Additional environment variables at the start of each page.
    pub environment: Vec<(&'static str, OsString)>,
    /// The retry timeout.
    pub patience: Duration,
}

impl DocRunner {
    /// Runs a page's runnable blocks and reports each successful command with its duration. Stops at the first failure, whose output is in
    /// the error.
    pub fn follow(
        &self,
        page: &DocPage,
        mut tell: impl FnMut(&Step, Duration),
    ) -> anyhow::Result<()> {
        let notes = tempfile::tempdir()?;
        let (exported, printed) = (notes.path().join("exported"), notes.path().join("printed"));
        File::create(&exported)?;
        let shell = Shell { reader: self, exported, printed };
        let mut background = Vec::new();
        let blocks = page.blocks.iter().filter(|block| block.language == "sh");
        for block in blocks.filter(|block| steps::why_not_run(&block.text).is_none()) {
            for step in steps::of(&block.text)? {
                let started = Instant::now();
                match step.command.strip_suffix(" &") {
                    Some(command) => background.push(shell.leave(command)?),
                    None => shell.insist(&step).with_context(|| step.command.clone())?,
                }
                tell(&step, started.elapsed());
            }
        }
        Ok(())
    }
}

/// The shell state of one page.
struct Shell<'a> {
    reader: &'a DocRunner,
    /// File that passes exported variables to the next command.
    exported: PathBuf,
    /// File with the last command's output. A background process would keep a pipe open.
    printed: PathBuf,
}

impl Shell<'_> {
    fn insist(&self, step: &Step) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let kept = self.run(step);
            if kept.is_ok() || step.prints.is_empty() || started.elapsed() >= self.reader.patience {
                return kept;
            }
            std::thread::sleep(PAUSE);
        }
    }

    fn run(&self, step: &Step) -> anyhow::Result<()> {
        let output = File::create(&self.printed)?;
        let mut command = self.bash(&format!("{}\nexport -p > \"$0\"", step.command));
        command.stdout(output.try_clone()?).stderr(output);
        let status = Child::spawn(command)?.wait_for(WAIT_TIMEOUT)?;
        let printed = String::from_utf8_lossy(&std::fs::read(&self.printed)?).into_owned();
        let status =
            status.with_context(|| format!("no end after {WAIT_TIMEOUT:?}:\n{printed}"))?;
        step.judge(status.success(), &printed)
    }

    /// Starts a background command.
    fn leave(&self, command: &str) -> anyhow::Result<Child> {
        let mut command = self.bash(&format!("exec {command}"));
        command.stdout(Stdio::null());
        Ok(Child::spawn(command)?)
    }

    fn bash(&self, script: &str) -> Command {
        let mut command = Command::new("bash");
        command.args(["-e", "-o", "pipefail", "-c"]);
        command.arg(format!("source \"$0\"\n{script}")).arg(&self.exported);
        command.current_dir(&self.reader.folder).envs(self.reader.environment.iter().cloned());
        command.stdin(Stdio::null());
        command
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Returns the number of successful commands and the first error.
    fn follow(block: &str, patience: Duration) -> (usize, Option<String>) {
        let folder = tempfile::tempdir().expect("a folder");
        let environment = vec![("GIVEN", "given".into())];
        let reader = DocRunner { folder: folder.path().to_owned(), environment, patience };
        let marked = "```sh\n# Not run by a test: it fails.\nfalse\n```\n";
        let page = DocPage::read(Path::new("a.md"), &format!("{marked}```sh\n{block}\n```\n"));
        let mut kept = 0;
        let followed = reader.follow(&page, |_, _| kept += 1);
        (kept, followed.err().map(|error| format!("{error:#}")))
    }

    #[test]
    fn runner_handles_exports_heredocs_and_background_jobs() {
        let block = "\
export NAME=anna   # for later
cat > file <<END
# $NAME
END
echo $GIVEN \\
  $(cat file)
# prints: given # anna
touch late &
ls
# prints: late
cat nothing
# fails: cat: nothing: …";
        assert_eq!(follow(block, Duration::from_secs(300)), (6, None));
    }

    #[test]
    fn runner_stops_at_first_unmet_expectation() {
        for (block, words) in [
            ("false | cat", "it fails"),
            ("echo one\n# prints: two", "it does not print \"two\""),
            ("echo one; false\n# prints: one", "it fails"),
            ("echo one\n# fails: one", "it does not fail"),
        ] {
            let (kept, error) = follow(&format!("true\n{block}\ntrue"), Duration::ZERO);
            assert!(kept == 1 && error.as_ref().is_some_and(|it| it.contains(words)), "{error:?}");
        }
    }
}
