//! Somebody who types a page's commands into bash, one after the other, and believes what it promises.
//!
//! A cluster takes its time, so a command of which something is promised is asked again until that is so. Others have one try.
//! What is exported counts to the end of the page, and so long goes on what ends with `&`.

use std::ffi::OsString;
use std::fs::File;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use podium_local_cluster::process::Child;
use podium_tidy::markdown::DocPage;
use podium_tidy::steps::{self, Step};

use crate::scenario::PATIENCE;

/// Asking takes the processors of those who are waited for.
const PAUSE: Duration = Duration::from_secs(1);

/// Where commands are typed.
#[derive(Debug)]
pub struct DocRunner {
    /// The folder that he is in.
    pub folder: PathBuf,
    /// What is in his environment at the top of each page, beside this process's.
    pub environment: Vec<(&'static str, OsString)>,
    /// For how long he asks again.
    pub patience: Duration,
}

impl DocRunner {
    /// Runs the blocks of a page that are to be run, and tells each command that has kept its promise, with the time that it took.
    ///
    /// # Errors
    /// The first that has not, with what it printed.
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

/// One page's.
struct Shell<'a> {
    reader: &'a DocRunner,
    /// What one command leaves to the next.
    exported: PathBuf,
    /// What the last one printed. It is no pipe, which a process that stays would keep open.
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
        let status = Child::spawn(command)?.wait_for(PATIENCE)?;
        let printed = String::from_utf8_lossy(&std::fs::read(&self.printed)?).into_owned();
        let status = status.with_context(|| format!("no end after {PATIENCE:?}:\n{printed}"))?;
        step.judge(status.success(), &printed)
    }

    /// Starts a program that stays.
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

    /// How many commands have kept their promise, and why the next has not.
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
    fn a_page_is_followed_as_a_person_would() {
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
    fn a_page_ends_at_the_first_promise_that_is_broken() {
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
