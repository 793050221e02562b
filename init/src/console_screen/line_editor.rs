//! Line input from a terminal. Keeps printable ASCII, and drops the escape sequences of cursor and function keys
//! (ECMA-48, 5.4, and console_codes(4)).

/// The longest answer is an IPv6 address with a prefix length.
const LINE_BYTES_MAX: usize = 64;
const ESCAPE: u8 = 0x1b;
const BACKSPACE: u8 = 0x08;
const DELETE: u8 = 0x7f;

#[derive(Debug, Default)]
pub(super) struct LineEditor {
    line: String,
    state: State,
}

#[derive(Clone, Copy, Debug, Default)]
enum State {
    #[default]
    Text,
    /// After `ESC`.
    Escape,
    /// After `ESC [`, until the final byte.
    Sequence,
    /// After `ESC O` or `ESC [ [`, which one more byte follows.
    FunctionKey,
}

impl LineEditor {
    /// The unfinished line.
    pub(super) fn line(&self) -> &str {
        &self.line
    }

    /// Takes one byte, and returns the line that it ends.
    pub(super) fn push(&mut self, byte: u8) -> Option<String> {
        match (std::mem::take(&mut self.state), byte) {
            (_, b'\n') => return Some(std::mem::take(&mut self.line)),
            (_, ESCAPE) => self.state = State::Escape,
            (State::Escape, b'[') | (State::Sequence, 0x20..=0x3f) => self.state = State::Sequence,
            (State::Escape, b'O') | (State::Sequence, b'[') => self.state = State::FunctionKey,
            (State::Sequence | State::FunctionKey, _) => {}
            (_, BACKSPACE | DELETE) => drop(self.line.pop()),
            (_, b' '..=b'~') if self.line.len() < LINE_BYTES_MAX => self.line.push(byte.into()),
            (State::Text | State::Escape, _) => {}
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_printable_text_reaches_the_line() {
        let mut editor = LineEditor::default();
        let input = b"\x1br\x1b[[Ce\x1b[Ab\x1b[24~x\x7fo\x1bOPo\xff\x00t\r\n\x7f\x1b[\n";
        let lines: Vec<String> = input.iter().filter_map(|byte| editor.push(*byte)).collect();
        assert_eq!(lines, ["reboot", ""]);
        assert!((0..1000).all(|_| editor.push(b'a').is_none()));
        assert_eq!(editor.line().len(), LINE_BYTES_MAX);
    }
}
