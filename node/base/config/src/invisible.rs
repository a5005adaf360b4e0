//! Names the characters that an editor shows as a space or not at all. Text copied from a web page
//! often has them, and an error that only quotes the line then looks unfounded.

fn name(character: char) -> Option<&'static str> {
    Some(match character {
        ' ' | '\t' | '\r' | '\n' => return None,
        '\u{a0}' | '\u{2007}' | '\u{202f}' => "a non-breaking space",
        '\u{200b}' => "a zero-width space",
        '\u{ad}' => "a soft hyphen",
        '\u{feff}' => "a byte order mark",
        '\u{34f}'
        | '\u{61c}'
        | '\u{180e}'
        | '\u{200c}'..='\u{200f}'
        | '\u{202a}'..='\u{202e}'
        | '\u{2060}'..='\u{206f}'
        | '\u{2800}'
        | '\u{3164}'
        | '\u{fe00}'..='\u{fe0f}' => "an invisible character",
        _ if character.is_control() => "a control character",
        _ if character.is_whitespace() => "a non-ASCII space",
        _ => return None,
    })
}

/// Describes the first invisible character of a line, as in "a soft hyphen (U+00AD) at column 7".
/// Bytes that are not UTF-8 are read as Latin-1.
pub fn invisible_character(line: &[u8]) -> Option<String> {
    let characters = line.utf8_chunks().flat_map(|chunk| {
        let others = chunk.invalid().iter().copied().map(char::from);
        chunk.valid().chars().chain(others)
    });
    characters.enumerate().find_map(|(at, character)| {
        let (name, code) = (name(character)?, u32::from(character));
        Some(format!("{name} (U+{code:04X}) at column {}", at + 1))
    })
}
