//! Handles byte order marks and UTF-16 in text files edited on other systems.

/// The UTF-8 byte order mark, which some Windows editors write.
const BOM: &[u8] = "\u{feff}".as_bytes();

/// Returns the contents of a file without a leading byte order mark.
///
/// # Errors
/// Fails if the file is UTF-16, which PowerShell produces with `>`.
pub fn plain_text(file: &[u8]) -> Result<&[u8], &'static str> {
    match file {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, 1..=255, ..] | [1..=255, 0, ..] => {
            Err("The file is UTF-16 text. Save it as UTF-8")
        }
        _ => Ok(file.strip_prefix(BOM).unwrap_or(file)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bom_is_stripped_and_utf_16_rejected() {
        for (file, text) in [
            (&b""[..], Some(&b""[..])),
            (b"port 1", Some(b"port 1")),
            (b"\xef\xbb\xbfport 1", Some(b"port 1")),
            (b"\xef\xbb\xbf", Some(b"")),
            (b"\xff\xfep\0o\0", None),
            (b"\xfe\xff\0p\0o", None),
            (b"p\0o\0", None),
            (b"\0p\0o", None),
        ] {
            assert_eq!(plain_text(file).ok(), text, "{file:?}");
        }
    }
}
