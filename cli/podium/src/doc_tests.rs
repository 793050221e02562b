//! Test that every `podium` command line in the documentation parses.

use clap::Parser as _;
use clap::error::ErrorKind;
use podium_tidy::{markdown, steps};

use crate::Arguments;

/// Shell operators that separate commands.
const SEPARATORS: [&str; 5] = ["|", "||", "&&", "&", ";"];

/// Extracts the arguments of each `podium` invocation in a shell command.
fn calls(command: &str) -> Vec<Vec<String>> {
    let joined = command.replace("\\\n", " ").replace("; ", " ; ");
    let line = joined.lines().next().unwrap_or_default().trim_start_matches("$ ");
    let words: Vec<String> = shlex::Shlex::new(line).collect();
    let is_own = |word: &&String| !["<", ">", "2>", "$("].iter().any(|it| word.starts_with(it));
    let programs = words.split(|word| SEPARATORS.contains(&word.as_str()));
    let ours = programs.filter(|words| words.first().is_some_and(|name| name == "podium"));
    ours.map(|words| words.iter().take_while(is_own).cloned().collect()).collect()
}

/// Returns the parse error, if any. Inline mentions may omit required arguments or use placeholders; code blocks may
/// not.
fn refusal(words: &[String], is_in_a_sentence: bool) -> Option<String> {
    let known = words.iter().take_while(|word| *word != "…");
    let error = Arguments::try_parse_from(known).err()?;
    let is_open = is_in_a_sentence || words.iter().any(|word| word.contains(['…', '$']));
    let is_fine = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
        | ErrorKind::InvalidValue
        | ErrorKind::ValueValidation => is_open,
        _ => false,
    };
    (!is_fine).then(|| error.to_string().lines().next().unwrap_or_default().to_owned())
}

#[test]
fn documented_podium_commands_parse() {
    let (mut tried, mut wrong) = (0, Vec::new());
    for page in markdown::all().expect("the pages") {
        let name = page.path.display();
        let blocks = page.blocks.iter().filter(|it| matches!(&*it.language, "sh" | "console"));
        let steps = blocks
            .flat_map(|it| steps::of(&it.text).unwrap_or_else(|error| panic!("{name}: {error}")));
        let sentences = page.spans.iter().map(|span| (span.clone(), true));
        for (command, is_in_a_sentence) in steps.map(|it| (it.command, false)).chain(sentences) {
            for words in calls(&command) {
                tried += 1;
                let refused = refusal(&words, is_in_a_sentence);
                wrong.extend(refused.map(|why| format!("{name}: {}: {why}", words.join(" "))));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(tried > 100, "too few commands found; the documentation's format may have changed");
}

#[test]
fn invalid_documented_commands_are_detected() {
    let refusals = |command, is_in_a_sentence| {
        calls(command).iter().filter_map(|words| refusal(words, is_in_a_sentence)).count()
    };
    assert_eq!(refusals("podium machine config n2 > n2.yaml  # it's saved", false), 0);
    assert_eq!(refusals("podium machine apply", true), 0);
    assert_eq!(refusals("podium machine apply", false), 1);
    assert_eq!(refusals("podium levitate", true), 1);
    assert_eq!(refusals("true | podium up \\\n  --wings 2; podium down --wings", false), 2);
}
