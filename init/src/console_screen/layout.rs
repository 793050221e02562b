//! Layout of the console with Ratatui: a full screen for a display, and the same lines as text for a serial port.

use ratatui::buffer::Buffer;
use ratatui::layout::{Position, Rect};
use ratatui::style::Stylize as _;
use ratatui::text::Line;
use ratatui::widgets::{Block, Borders, Padding, Paragraph, Widget as _, Wrap};

use super::Screen;

/// The width of the smallest display and of a serial terminal, without a margin on each side.
const TEXT_COLUMNS: u16 = 78;
const LABEL_COLUMNS: u16 = 9;
/// A longer paragraph would fill the smallest display.
const PARAGRAPH_ROWS_MAX: u16 = 12;

/// Draws a display, and returns the place of the cursor. `question` is from [`super::dialog::Dialog::ask`], and `answer`
/// is the unfinished line.
pub(super) fn draw(
    screen: &Screen,
    question: &[String],
    answer: &str,
    buffer: &mut Buffer,
) -> Position {
    let mut question = wrap_all(question);
    if let Some(prompt) = question.last_mut() {
        *prompt = format!("{prompt} {answer}");
    }
    let cursor_column = question.last().map_or(0, String::len).saturating_add(1);
    let question_rows = u16::try_from(question.len()).unwrap_or(u16::MAX).saturating_add(1);
    let [title_area, status_area, question_area] = split(buffer.area, question_rows);
    let margin = Block::new().padding(Padding::left(1));
    let title = Paragraph::new(remove_controls(&screen.title)).reversed();
    title.block(margin.clone()).render(title_area, buffer);
    Paragraph::new(list_status_lines(screen)).block(margin.clone()).render(status_area, buffer);
    let question: Vec<Line<'_>> = question.into_iter().map(Line::from).collect();
    Paragraph::new(question).block(margin.borders(Borders::TOP)).render(question_area, buffer);
    Position::new(u16::try_from(cursor_column).unwrap_or(0), buffer.area.bottom().saturating_sub(1))
}

/// Splits the screen into the title, the status and the question. ratatui's `Layout` would add a constraint solver to
/// the executable of PID 1.
fn split(screen: Rect, question_rows: u16) -> [Rect; 3] {
    let title = Rect { height: screen.height.min(1), ..screen };
    let other_rows = screen.height.saturating_sub(title.height);
    let status =
        Rect { y: title.bottom(), height: other_rows.saturating_sub(question_rows), ..screen };
    [title, status, Rect { y: status.bottom(), height: question_rows.min(other_rows), ..screen }]
}

/// Returns the text for a serial port. Without a screen, it has only the question. Every line is indented.
pub(super) fn print(screen: Option<&Screen>, question: &[String]) -> String {
    let mut lines = Vec::new();
    if let Some(screen) = screen {
        lines.extend([remove_controls(&screen.title), "=".repeat(TEXT_COLUMNS.into())]);
        lines.extend(list_status_lines(screen).iter().skip(1).map(ToString::to_string));
        lines.push(String::new());
    }
    lines.extend(wrap_all(question));
    let indented = lines.iter().map(|line| format!(" {line}\r\n"));
    std::iter::once("\r\n".to_owned()).chain(indented).collect()
}

/// Returns the lines between the title and the question, the most important first, because a display cuts off the rest.
fn list_status_lines(screen: &Screen) -> Vec<Line<'static>> {
    let mut lines = vec![Line::default()];
    lines.extend(wrap(&screen.state, TEXT_COLUMNS).into_iter().map(|line| Line::from(line).bold()));
    lines.extend(wrap_all(&screen.explanation).into_iter().map(Line::from));
    if let Some(command) = &screen.next_command {
        lines.extend([Line::default(), Line::from("Run on your computer:")]);
        lines.extend(wrap_command(command).into_iter().map(|line| Line::from(line).bold()));
    }
    lines.push(Line::default());
    let width = usize::from(LABEL_COLUMNS);
    for (label, value) in &screen.details {
        let labels = std::iter::once(label.as_str()).chain(std::iter::repeat(""));
        let values = wrap(value, TEXT_COLUMNS.saturating_sub(LABEL_COLUMNS));
        lines.extend(
            labels.zip(values).map(|(label, value)| format!("{label:width$}{value}").into()),
        );
    }
    lines
}

/// Breaks a command before its options, with a shell's line continuations.
fn wrap_command(command: &str) -> Vec<String> {
    let command = remove_controls(command);
    let mut parts = command.split(" --");
    let mut lines = Vec::new();
    let mut line = format!("  {}", parts.next().unwrap_or_default());
    for option in parts {
        let longer = format!("{line} --{option}");
        if longer.len() + r" \".len() <= TEXT_COLUMNS.into() {
            line = longer;
        } else {
            lines.push(format!(r"{line} \"));
            line = format!("    --{option}");
        }
    }
    lines.push(line);
    lines
}

fn wrap_all(paragraphs: &[String]) -> Vec<String> {
    paragraphs.iter().flat_map(|paragraph| wrap(paragraph, TEXT_COLUMNS)).collect()
}

fn wrap(text: &str, columns: u16) -> Vec<String> {
    let mut buffer = Buffer::empty(Rect::new(0, 0, columns, PARAGRAPH_ROWS_MAX));
    Paragraph::new(remove_controls(text))
        .wrap(Wrap { trim: true })
        .render(buffer.area, &mut buffer);
    read_rows(&buffer).take_while(|line| !line.is_empty()).collect()
}

fn read_rows(buffer: &Buffer) -> impl Iterator<Item = String> {
    buffer.content.chunks(buffer.area.width.max(1).into()).map(|cells| {
        let row: String = cells.iter().map(ratatui::buffer::Cell::symbol).collect();
        row.trim_end().to_owned()
    })
}

/// Text may come from a disk's label or from the network.
fn remove_controls(text: &str) -> String {
    text.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn screen() -> Screen {
        let fingerprint = "1a2b-3c4d-5e6f-7a8b-9c0d-1e2f-3a4b-5c6d";
        Screen {
            title: "Podium 0.5.0 on shed".to_owned(),
            state: "Podium is not installed".to_owned(),
            explanation: vec![format!("\x1b[2J{}", " word".repeat(16))],
            next_command: Some(format!(
                "podium machine setup 192.168.100.200 --fingerprint {fingerprint} --overwrite /dev/sda"
            )),
            details: vec![("Network".to_owned(), "no cable".to_owned()); 30],
            ..Screen::default()
        }
    }

    #[test]
    fn smallest_display_keeps_the_command_and_the_prompt() {
        let mut buffer = Buffer::empty(Rect::new(0, 0, 79, 25));
        let cursor = draw(&screen(), &["Type a command:".to_owned()], "reb", &mut buffer);
        let rows: Vec<String> = read_rows(&buffer).collect();
        let expected = [
            " Podium 0.5.0 on shed",
            "",
            " Podium is not installed",
            " [2J word word word word word word word word word word word word word word word",
            " word",
            "",
            " Run on your computer:",
            r"   podium machine setup 192.168.100.200 \",
        ];
        assert_eq!(rows[..8], expected);
        let command = rows[7..].iter().take_while(|row| !row.is_empty());
        let words = command.flat_map(|row| row.split_whitespace()).filter(|word| *word != r"\");
        assert_eq!(Some(words.collect::<Vec<_>>().join(" ")), screen().next_command);
        assert_eq!(rows[24], " Type a command: reb");
        assert_eq!(cursor, Position::new(20, 24));
    }

    #[test]
    fn serial_text_is_indented_and_has_no_control_characters() {
        let text = print(Some(&screen()), &["reboot".to_owned()]);
        assert!(text.ends_with("\r\n reboot\r\n"), "{text}");
        for line in text.split("\r\n").filter(|line| !line.is_empty()) {
            assert!(line.starts_with(' ') && line.len() < 80, "{line}");
            assert!(!line.contains(char::is_control), "{line:?}");
        }
    }
}
