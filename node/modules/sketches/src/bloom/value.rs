//! The Bloom filter value type: one in-memory type with two module type names and RDB formats.

use std::any::Any;

use holdfast_engine::boxed::{BoxedValue, SaveItems, TypeRow};
use holdfast_engine::compare::Window;
use holdfast_engine::digest::ValueDigest;
use holdfast_engine::{Content, DataType, Type, Value, ValueMut, ValueRef};
use holdfast_heap::{Mover, Relocate};

use super::layer::Layer;
use super::{Counted, Filter, Form, files};

const VALKEY: &str = "bloomfltr";
const REDIS: &str = "MBbloom--";

pub const VALKEY_TYPE: TypeRow = TypeRow {
    name: VALKEY,
    load: |version, items| Ok(files::load_valkey(version, items)?.into_value()),
    placed: None,
};

pub const REDIS_TYPE: TypeRow = TypeRow {
    name: REDIS,
    load: |version, items| Ok(files::load_redis(version, items)?.into_value()),
    placed: None,
};

impl Content for Filter {
    fn encoding(&self) -> &'static str {
        "raw"
    }

    fn elements(&self) -> usize {
        self.layers.iter().map(|layer| layer.bytes.count()).sum()
    }

    fn full_bytes(&self) -> usize {
        self.layers.iter().map(|it| it.bytes.len()).sum()
    }

    fn memory(&self) -> usize {
        let bytes = self.layers.iter().map(|layer| layer.bytes.memory());
        size_of::<Self>() + self.layers.capacity() * size_of::<Layer>() + bytes.sum::<usize>()
    }

    fn discard(&mut self, mut elements: usize) -> bool {
        while let Some(layer) = self.layers.last_mut() {
            elements -= layer.bytes.discard(elements);
            if layer.bytes.count() > 0 {
                return true;
            }
            self.layers.pop();
        }
        false
    }

    fn list_items(&self, window: &mut Window) {
        for layer in &self.layers {
            window.item(|it| it.add_numbers(&[layer.capacity, layer.items, layer.hashes.into()]));
            layer.bytes.list_items(window);
        }
    }

    fn digest(&self, digest: &mut ValueDigest) {
        match &self.form {
            Form::Valkey(with) => {
                digest.mix(&with.seed);
                digest.mix(&with.error.to_le_bytes());
                digest.mix(&with.tightening.to_le_bytes());
                digest.mix(&with.expansion.to_le_bytes());
            }
            Form::Redis { options, growth } => {
                digest.mix(&options.to_le_bytes());
                digest.mix(&growth.to_le_bytes());
            }
        }
        for layer in &self.layers {
            for number in [
                layer.capacity,
                layer.items,
                layer.hashes.into(),
                layer.bits(),
            ] {
                digest.mix(&number.to_le_bytes());
            }
            layer.bytes.digest(digest);
        }
    }
}

impl BoxedValue for Filter {
    fn name(&self) -> &'static str {
        match self.form {
            Form::Valkey(_) => VALKEY,
            Form::Redis { .. } => REDIS,
        }
    }

    fn version(&self) -> u16 {
        match self.form {
            Form::Valkey(_) => files::VALKEY_VERSION,
            Form::Redis { .. } => files::REDIS_VERSION,
        }
    }

    fn copy(&self) -> Box<dyn BoxedValue> {
        Box::new(self.clone())
    }

    fn frozen_copy(&mut self) -> Box<dyn BoxedValue> {
        Box::new(Filter {
            counted: Counted::default(),
            ..self.clone()
        })
    }

    fn shares_parts(&self) -> bool {
        true
    }

    fn relocated(mut self: Box<Self>, mover: &mut Mover) -> Box<dyn BoxedValue> {
        self.relocate(mover);
        self
    }

    fn save_part(&self, from: usize, out: &mut dyn SaveItems) -> Option<usize> {
        files::save(self, from, out)
    }
}

impl DataType for Filter {
    const TYPE: Type = Type::Boxed(VALKEY);

    fn from_ref(value: ValueRef<'_>) -> Option<&Self> {
        match value {
            ValueRef::Boxed(value) => (value as &dyn Any).downcast_ref(),
            _ => None,
        }
    }

    fn from_mut(value: ValueMut<'_>) -> Option<&mut Self> {
        match value {
            ValueMut::Boxed(value) => (value as &mut dyn Any).downcast_mut(),
            _ => None,
        }
    }

    fn into_value(self) -> Value {
        Value::Boxed(Box::new(self))
    }
}
