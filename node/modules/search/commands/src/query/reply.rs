//! Reply formatting shared by `FT.SEARCH` and `FT.AGGREGATE`.

use holdfast_aggregate::{Value, format_exact, format_number};
use holdfast_engine::Call;
use holdfast_resp::Proto;

use super::profile::Profile;
use super::reader::Format;

/// The envelope around the results: an array in RESP2, a map in RESP3.
pub(crate) struct Frame {
    pub total: usize,
    pub results: usize,
    /// The number of elements per result in RESP2.
    pub width: usize,
    pub format: Format,
}

impl Frame {
    pub fn open(&self, call: &mut Call<'_>, profile: &Profile) {
        if call.proto == Proto::Resp2 {
            if profile.is_on() {
                call.reply_array(2);
            }
            call.reply_array(1 + self.results * self.width);
            return call.reply_len(self.total);
        }
        call.reply_map(5 + usize::from(profile.is_on()));
        call.reply_simple("attributes");
        call.reply_array(0);
        call.reply_simple("total_results");
        call.reply_len(self.total);
        call.reply_simple("format");
        call.reply_simple(match self.format {
            Format::Expanded => "EXPAND",
            _ => "STRING",
        });
        call.reply_simple("results");
        call.reply_array(self.results);
    }

    pub fn open_result(&self, call: &mut Call<'_>) {
        if call.proto == Proto::Resp3 {
            call.reply_map(self.width + 1);
        }
    }

    pub fn close_result(&self, call: &mut Call<'_>) {
        if call.proto == Proto::Resp3 {
            call.reply_simple("values");
            call.reply_array(0);
        }
    }

    pub fn close(&self, call: &mut Call<'_>, profile: &Profile) {
        if call.proto == Proto::Resp3 {
            call.reply_simple("warning");
            reply_warning(call, profile.warning.as_deref());
        }
        profile.reply(call);
    }
}

/// Writes an array with zero or one warnings.
pub(crate) fn reply_warning(call: &mut Call<'_>, warning: Option<&str>) {
    call.reply_array(warning.iter().len());
    warning.inspect(|it| call.reply_bulk(it.as_bytes()));
}

/// Writes a map key in RESP3, and nothing in RESP2.
pub(crate) fn label(call: &mut Call<'_>, name: &str) {
    if call.proto == Proto::Resp3 {
        call.reply_simple(name);
    }
}

pub(crate) fn reply_value(call: &mut Call<'_>, value: &Value, format: Format) {
    match value {
        Value::Null => call.reply_null(),
        Value::Text(text) => call.reply_bulk(text),
        Value::Number(number) if format != Format::Expanded => {
            call.reply_bulk(format_number(*number).as_bytes());
        }
        Value::Number(number) if (*number as i64) as f64 == *number => {
            call.reply_int(*number as i64)
        }
        Value::Number(number) => call.reply_double(*number),
        Value::Dual(both) => match &**both {
            (number @ Value::Number(_), Value::Text(_)) if format == Format::Expanded => {
                match value.stored_integer().and_then(|it| it.try_into().ok()) {
                    Some(integer) => call.reply_int(integer),
                    None => reply_value(call, number, format),
                }
            }
            (_, Value::Number(number)) if format != Format::Expanded => {
                call.reply_bulk(format_exact(*number).as_bytes());
            }
            (_, shown) => reply_value(call, shown, format),
        },
        Value::List(items) => {
            call.reply_array(items.len());
            items.iter().for_each(|it| reply_value(call, it, format));
        }
        Value::Map(pairs) => {
            call.reply_map(pairs.len());
            for (name, value) in pairs.iter() {
                call.reply_bulk(name);
                reply_value(call, value, format);
            }
        }
    }
}
