//! Formats log lines (`log-format`, `log-timestamp-format`).
//!
//! Nothing here allocates or locks, because the crash signal handler also uses it.

use std::fmt::{self, Write};
use std::sync::atomic::{AtomicU8, Ordering};

/// The current style, encoded by [`Style::number`].
static STYLE: AtomicU8 = AtomicU8::new(0);

/// `log-format`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Legacy,
    Logfmt,
    Json,
}

/// `log-timestamp-format`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stamp {
    Legacy,
    Iso8601,
    Milliseconds,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Style {
    format: Format,
    stamp: Stamp,
}

impl Style {
    /// Parses the values of `log-format` and `log-timestamp-format`.
    pub fn named(format: &str, stamp: &str) -> Style {
        Style {
            format: match format {
                "logfmt" => Format::Logfmt,
                "json" => Format::Json,
                _ => Format::Legacy,
            },
            stamp: match stamp {
                "iso8601" => Stamp::Iso8601,
                "milliseconds" => Stamp::Milliseconds,
                _ => Stamp::Legacy,
            },
        }
    }

    fn number(self) -> u8 {
        self.format as u8 * 3 + self.stamp as u8
    }

    fn numbered(n: u8) -> Style {
        Style {
            format: match n / 3 {
                1 => Format::Logfmt,
                2 => Format::Json,
                _ => Format::Legacy,
            },
            stamp: match n % 3 {
                1 => Stamp::Iso8601,
                2 => Stamp::Milliseconds,
                _ => Stamp::Legacy,
            },
        }
    }

    pub fn current() -> Style {
        Style::numbered(STYLE.load(Ordering::Relaxed))
    }

    /// Makes this the current style.
    pub fn take_effect(self) {
        STYLE.store(self.number(), Ordering::Relaxed);
    }
}

#[derive(Debug)]
pub(super) struct Line<'a> {
    pub pid: u32,
    pub is_replica: bool,
    /// From 0 (`debug`) to 3 (`warning`).
    pub rank: u8,
    pub unix_ms: u64,
    /// The local time zone's offset east of UTC, in seconds.
    pub utc_offset_s: i32,
    pub text: &'a str,
}

impl Line<'_> {
    /// Writes the line, including the trailing newline.
    pub fn write(&self, style: Style, out: &mut impl Write) -> fmt::Result {
        let rank = usize::from(self.rank).min(3);
        let level = ["debug", "info", "notice", "warning"][rank];
        let (role, letter) = match self.is_replica {
            true => ("replica", 'S'),
            false => ("primary", 'M'),
        };
        let (pid, time) = (self.pid, Time(self.unix_ms, self.utc_offset_s, style.stamp));
        match style.format {
            Format::Legacy => {
                let mark = [".", "-", "*", "#"][rank];
                writeln!(out, "{pid}:{letter} {time} {mark} {}", self.text)
            }
            Format::Logfmt => {
                write!(
                    out,
                    "pid={pid} role={role} timestamp=\"{time}\" level={level} message=\""
                )?;
                for c in self.text.chars() {
                    out.write_char(match c {
                        '"' => '\'',
                        '\r' | '\n' => ' ',
                        c => c,
                    })?;
                }
                out.write_str("\"\n")
            }
            Format::Json => {
                write!(
                    out,
                    "{{\"pid\":{pid},\"role\":\"{role}\",\"timestamp\":\"{time}\",\
                     \"level\":\"{level}\",\"message\":\""
                )?;
                for c in self.text.chars() {
                    match c {
                        '"' | '\\' => write!(out, "\\{c}")?,
                        '\n' => out.write_str("\\n")?,
                        '\r' => out.write_str("\\r")?,
                        '\t' => out.write_str("\\t")?,
                        '\u{8}' => out.write_str("\\b")?,
                        '\u{c}' => out.write_str("\\f")?,
                        ..' ' => write!(out, "\\u{:04x}", u32::from(c))?,
                        c => out.write_char(c)?,
                    }
                }
                out.write_str("\"}\n")
            }
        }
    }
}

/// A timestamp to display: Unix time in milliseconds, UTC offset in seconds, and format.
struct Time(u64, i32, Stamp);

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MONTHS: [&str; 12] = [
            "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec",
        ];
        let Time(unix_ms, utc_offset_s, stamp) = *self;
        let seconds = (unix_ms / 1000).saturating_add_signed(utc_offset_s.into());
        // Howard Hinnant's `civil_from_days`, for days since 1970.
        let z = seconds / 86400 + 719_468;
        let era = z / 146_097;
        let doe = z % 146_097;
        let yoe = (doe - doe / 1460 + doe / 36524 - doe / 146_096) / 365;
        let doy = doe - (365 * yoe + yoe / 4 - yoe / 100);
        let mp = (5 * doy + 2) / 153;
        let day = doy - (153 * mp + 2) / 5 + 1;
        let month = if mp < 10 { mp + 3 } else { mp - 9 };
        let year = yoe + era * 400 + u64::from(month <= 2);
        match stamp {
            Stamp::Milliseconds => return write!(f, "{unix_ms}"),
            Stamp::Iso8601 => write!(f, "{year}-{month:02}-{day:02}T")?,
            Stamp::Legacy => {
                let name = MONTHS[(month as usize - 1).min(11)];
                write!(f, "{day:02} {name} {year} ")?;
            }
        }
        let t = seconds % 86400;
        let (hours, minutes, seconds) = (t / 3600, t / 60 % 60, t % 60);
        let ms = unix_ms % 1000;
        write!(f, "{hours:02}:{minutes:02}:{seconds:02}.{ms:03}")?;
        match stamp {
            Stamp::Iso8601 => {
                let sign = if utc_offset_s < 0 { '-' } else { '+' };
                let minutes = utc_offset_s.unsigned_abs() / 60;
                write!(f, "{sign}{:02}:{:02}", minutes / 60, minutes % 60)
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(format: &str, stamp: &str, text: &str) -> String {
        let style = Style::named(format, stamp);
        assert_eq!(Style::numbered(style.number()), style);
        let line = Line {
            pid: 7,
            is_replica: false,
            rank: 3,
            unix_ms: 1_795_210_316_123,
            utc_offset_s: 0,
            text,
        };
        let mut out = String::new();
        line.write(style, &mut out).unwrap();
        out
    }

    #[test]
    fn formats() {
        let text = "a \"b\" \\ \t\r\n\u{8}\u{c}\u{1} ü";
        assert_eq!(
            written("legacy", "legacy", "text"),
            "7:M 20 Nov 2026 21:31:56.123 # text\n"
        );
        assert_eq!(
            written("logfmt", "iso8601", "a \"b\"\n"),
            "pid=7 role=primary timestamp=\"2026-11-20T21:31:56.123+00:00\" level=warning \
             message=\"a 'b' \"\n"
        );
        assert_eq!(
            written("json", "milliseconds", text),
            "{\"pid\":7,\"role\":\"primary\",\"timestamp\":\"1795210316123\",\"level\":\"warning\",\
             \"message\":\"a \\\"b\\\" \\\\ \\t\\r\\n\\b\\f\\u0001 ü\"}\n"
        );
    }

    #[test]
    fn dates() {
        let shown = |unix_ms| Time(unix_ms, 0, Stamp::Legacy).to_string();
        assert_eq!(shown(0), "01 Jan 1970 00:00:00.000");
        assert_eq!(shown(1_709_164_800_000), "29 Feb 2024 00:00:00.000");
    }

    #[test]
    fn time_zones() {
        let shown = |utc_offset_s, stamp| Time(1_709_164_800_000, utc_offset_s, stamp).to_string();
        for (utc_offset_s, local, stated) in [
            (
                19_800,
                "29 Feb 2024 05:30:00.000",
                "2024-02-29T05:30:00.000+05:30",
            ),
            (
                -12_600,
                "28 Feb 2024 20:30:00.000",
                "2024-02-28T20:30:00.000-03:30",
            ),
        ] {
            assert_eq!(shown(utc_offset_s, Stamp::Legacy), local);
            assert_eq!(shown(utc_offset_s, Stamp::Iso8601), stated);
            assert_eq!(shown(utc_offset_s, Stamp::Milliseconds), "1709164800000");
        }
    }
}
