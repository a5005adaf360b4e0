//! Converts JSON values to native RESP types instead of JSON text.

use crate::commands::{Reply, ReplyBudget};
use crate::path::Fault;
use crate::text::Format;
use crate::tree::{Node, Value};

/// The RESP3 reply format selected by `FORMAT`.
#[derive(Clone, Copy, PartialEq)]
pub enum Expand {
    No,
    /// `EXPAND1`: numbers, booleans and null as native types, other values as JSON text.
    One,
    All,
}

pub fn expand(
    node: Node<'_>,
    how: Expand,
    format: &Format<'_>,
    room: &ReplyBudget,
) -> Result<Reply, Fault> {
    room.value()?;
    Ok(match node.value() {
        Value::Null => Reply::Null,
        Value::Bool(value) => Reply::Bool(value),
        Value::Int(value) => Reply::Int(value),
        Value::Number(text) => Reply::Double(text.to_double()),
        Value::String(string) if how == Expand::All => room.text(string)?,
        Value::Array(items) if how == Expand::All => {
            room.list()?;
            let items = items.iter();
            let items = items.map(|(_, item)| expand(item, how, format, room));
            Reply::Array(items.collect::<Result<_, _>>()?)
        }
        Value::Object(members) if how == Expand::All => {
            room.list()?;
            let members = members.iter().map(|(name, item)| {
                room.value()?;
                room.take(name.len())?;
                let item = expand(item, how, format, room)?;
                Ok::<_, Fault>((name.to_vec(), item))
            });
            Reply::Map(members.collect::<Result<_, _>>()?)
        }
        _ => {
            let mut out = Vec::new();
            if !node.write_formatted(&mut out, format, 0, room.0.get()) {
                return Err(room.1.clone());
            }
            room.take(out.len())?;
            Reply::Text(out)
        }
    })
}

pub fn reply_format(format: Option<&&[u8]>) -> Result<Expand, Fault> {
    match format {
        Some(&b"EXPAND") => Ok(Expand::All),
        Some(&b"EXPAND1") => Ok(Expand::One),
        Some(&(b"STRING" | b"STRINGS")) => Ok(Expand::No),
        Some(_) => Err("ERR wrong reply format".into()),
        None => Err(Fault::Arguments),
    }
}

/// Builds the reply of `JSON.RESP`.
pub fn resp(node: Node<'_>, room: &ReplyBudget) -> Result<Reply, Fault> {
    room.value()?;
    Ok(match node.value() {
        Value::Null => Reply::Null,
        Value::Bool(true) => Reply::Simple("true"),
        Value::Bool(false) => Reply::Simple("false"),
        Value::Int(value) => Reply::Int(value),
        Value::Number(number) => Reply::Double(number.to_double()),
        Value::String(string) => room.text(string)?,
        Value::Array(items) => {
            room.list()?;
            let items = items.iter().map(|(_, item)| resp(item, room));
            let all = [Ok(Reply::Simple("["))].into_iter().chain(items);
            Reply::Array(all.collect::<Result<_, _>>()?)
        }
        Value::Object(members) => {
            room.list()?;
            let members = members
                .iter()
                .flat_map(|(name, member)| [room.text(name), resp(member, room)]);
            let all = [Ok(Reply::Simple("{"))].into_iter().chain(members);
            Reply::Array(all.collect::<Result<_, _>>()?)
        }
    })
}
