//! JSON Merge Patch (RFC 7396).

use std::collections::HashMap;

use super::{Context, Dialect, Document, Edit, Editor, Fault, Node, Value};
use crate::builder::Builder;
use crate::tree::List;

/// Merges a patch into the values at `places`.
pub fn merge<'a>(
    context: &Context,
    editor: &mut Editor<'_, 'a>,
    places: &[Vec<u32>],
    patch: Node<'_>,
) -> Result<(), Fault> {
    let depth = places.first().map_or(0, Vec::len);
    context.budget.allocate(edits_size(patch, depth))?;
    if let [place] = places {
        let value = editor.document().at(place).expect("places lead to values");
        let edits = edits(value, patch, place, context.dialect);
        let located = edits.iter().map(|(place, edit)| match edit {
            Edit::Add(name, _) => (&place[..], &name[..]),
            _ => (&place[..], &b""[..]),
        });
        context.charge_rewrites(editor.document(), located)?;
        make(editor, edits);
        return Ok(());
    }
    // The selection has already charged the whole document for a bulk edit.
    if !super::edit::is_bulk(editor.document(), places.len()) {
        context.charge_copies(editor.document(), places, Some)?;
    }
    let context = Context {
        has_copies: false,
        ..context.clone()
    };
    editor.each(places, |_, value| {
        let own = matches!(patch, Node::Large(_)).then(|| patch.to_document().unshared());
        let patch = own.as_ref().map_or(patch, |it| it.root());
        let edits = edits(value, patch, &[], context.dialect);
        if edits.is_empty() {
            return (None, ());
        }
        let mut new = value.to_document();
        make(&mut Editor::new(&context, &mut new), edits);
        (Some(Edit::Set(new.into())), ())
    });
    Ok(())
}

/// Returns the size of the edits that a patch can make to one value at `depth`, with their
/// locations. The budget's factor for copies also covers the four bytes of each level.
fn edits_size(patch: Node<'_>, depth: usize) -> usize {
    const EDIT_BYTES: usize = 48;
    match patch.value() {
        Value::Object(members) if !members.is_empty() => members
            .iter()
            .map(|(_, it)| edits_size(it, depth + 1))
            .sum(),
        _ => EDIT_BYTES + depth,
    }
}

type Edits<'a> = Vec<(Vec<u32>, Edit<'a>)>;

fn make<'a>(editor: &mut Editor<'_, 'a>, edits: Edits<'a>) {
    let (places, edits): (Vec<_>, Vec<_>) = edits.into_iter().unzip();
    editor.each(&places, |number, _| (Some(edits[number].clone()), ()));
}

/// For each member of the patch `changes`, returns the index and value of the target's member with
/// the same name, if any.
fn changed<'a>(members: List<'a>, changes: List<'_>) -> Vec<Option<(usize, Node<'a>)>> {
    /// With more changes than this, scanning all members once is faster than individual lookups.
    const FEW: usize = 1000;
    let names = changes.iter().map(|(name, _)| name);
    if changes.len() <= FEW {
        return names.map(|name| members.member(name)).collect();
    }
    let names: HashMap<_, _> = names.zip(0usize..).collect();
    let mut found = vec![None; changes.len()];
    for (number, (name, member)) in members.iter().enumerate() {
        if let Some(&change) = names.get(name) {
            found[change] = Some((number, member));
        }
    }
    found
}

/// Computes the edits that a patch makes to the value at `place`.
fn edits<'a>(value: Node<'_>, patch: Node<'_>, place: &[u32], dialect: Dialect) -> Edits<'a> {
    fn collect<'a>(
        into: &mut Edits<'a>,
        place: &mut Vec<u32>,
        value: Node<'_>,
        patch: Node<'_>,
        removed: &Edit<'a>,
    ) {
        let (Value::Object(members), Value::Object(changes)) = (value.value(), patch.value())
        else {
            let new = without_nulls(patch).into();
            return into.push((place.clone(), Edit::Set(new)));
        };
        for ((name, change), member) in changes.iter().zip(changed(members, changes)) {
            let removes = matches!(change.value(), Value::Null);
            match member {
                Some((number, member)) => {
                    place.push(number as u32);
                    match removes {
                        true => into.push((place.clone(), removed.clone())),
                        false => collect(into, place, member, change, removed),
                    }
                    place.pop();
                }
                None if removes => {}
                None => {
                    let new = without_nulls(change).into();
                    into.push((place.clone(), Edit::Add(name.to_vec(), new)));
                }
            }
        }
    }
    let removed = match dialect {
        Dialect::Valkey => Edit::Remove,
        Dialect::Redis => Edit::Swap,
    };
    let mut all = Vec::new();
    collect(&mut all, &mut place.to_vec(), value, patch, &removed);
    all
}

/// Returns the result of applying a patch to a missing value: the patch without its null members.
fn without_nulls(patch: Node<'_>) -> Document {
    fn copy(builder: &mut Builder, patch: Node<'_>) {
        let Value::Object(members) = patch.value() else {
            return builder.copy(patch);
        };
        builder.begin(true);
        for (name, member) in members {
            if !matches!(member.value(), Value::Null) {
                builder.name(name);
                copy(builder, member);
            }
        }
        builder.end();
    }
    let mut builder = Builder::new();
    copy(&mut builder, patch);
    builder.build()
}
