//! Log filter for `node`: the `podium.log=` kernel parameter, which PID 1 passes on in an environment variable.
//!
//! PID 1 does not parse the value. The node adds it to its own filter and warns on the console if it is invalid.

pub const KERNEL_PARAMETER: &str = "podium.log";
/// Environment variable that passes the filter to `node`.
pub const ENVIRONMENT_VARIABLE: &str = "PODIUM_LOG";

/// Extracts the filter from a command line in `/proc/cmdline` format. The last occurrence wins, as for other kernel
/// parameters.
pub fn from_command_line(line: &str) -> Option<&str> {
    line.split_whitespace()
        .rev()
        .filter_map(|word| word.split_once('='))
        .find_map(|(name, value)| (name == KERNEL_PARAMETER).then_some(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_log_parameter_wins() {
        let line =
            "quiet podium.log=debug rdinit=/init podium.log=info,podium_store=trace panic=10\n";
        assert_eq!(from_command_line(line), Some("info,podium_store=trace"));
        assert_eq!(
            from_command_line("podium.log=podium_api[call{verb=get}]=debug"),
            Some("podium_api[call{verb=get}]=debug")
        );
    }

    #[test]
    fn similar_parameters_are_ignored() {
        assert_eq!(
            from_command_line("quiet podium.log podium.logs=debug log=debug x=podium.log=debug"),
            None
        );
        assert_eq!(from_command_line(""), None);
    }
}
