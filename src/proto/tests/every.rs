//! Generates sample values of a type that together cover every variant of every nested enum, so
//! that a new variant is tested without being listed anywhere.
//!
//! Numbers count up from 1 and strings are single letters, so that each field has distinct bytes.
//! Every `Option` is `Some`, and every list has one element.

use std::collections::BTreeSet;
use std::fmt;

use serde::de::value::U32Deserializer;
use serde::de::{
    self, Deserialize, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

/// Returns values of `T` that cover every enum variant.
pub(super) fn every<T: Deserialize<'static>>() -> Vec<T> {
    let mut values = Vec::new();
    let mut choices = Vec::new();
    let mut seen = BTreeSet::new();
    loop {
        let mut generator = Generator { choices, made: 0, last: 0, variants: Vec::new() };
        let value = T::deserialize(&mut generator).expect("the types accept any value");
        let count = seen.len();
        seen.extend(generator.variants);
        // Keep only values with a new variant: all combinations would be thousands.
        if seen.len() > count || values.is_empty() {
            values.push(value);
        }
        choices = generator.choices;
        // Advance the last enum that has variants left, and reset all enums after it.
        while choices.pop_if(|(variant, count)| *variant + 1 == *count).is_some() {}
        match choices.last_mut() {
            Some((variant, _)) => *variant += 1,
            None => return values,
        }
    }
}

/// A deserializer that generates a value.
struct Generator {
    /// The chosen variant and the variant count of each enum, in the order encountered.
    choices: Vec<(u32, u32)>,
    /// The number of enums encountered so far.
    made: usize,
    /// The last number generated.
    last: u8,
    /// The enums encountered, each with its chosen variant.
    variants: Vec<(&'static str, u32)>,
}

impl Generator {
    fn number(&mut self) -> u8 {
        self.last += 1;
        self.last
    }

    fn letter(&mut self) -> &'static str {
        let at = usize::from(self.number()) % LETTERS.len();
        &LETTERS[at..=at]
    }
}

const LETTERS: &str = "abcdefghijklmnopqrstuvwxyz";

macro_rules! numbers {
    ($($deserialize:ident $visit:ident)*) => {$(
        fn $deserialize<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Unknown> {
            visitor.$visit(self.number().into())
        }
    )*};
}

impl Deserializer<'static> for &mut Generator {
    type Error = Unknown;

    fn is_human_readable(&self) -> bool {
        false
    }

    numbers! {
        deserialize_u8 visit_u8
        deserialize_u16 visit_u16
        deserialize_u32 visit_u32
        deserialize_u64 visit_u64
        deserialize_i64 visit_i64
    }

    fn deserialize_any<V: Visitor<'static>>(self, _: V) -> Result<V::Value, Unknown> {
        Err(Unknown)
    }

    fn deserialize_bool<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Unknown> {
        visitor.visit_bool(true)
    }

    fn deserialize_str<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Unknown> {
        visitor.visit_borrowed_str(self.letter())
    }

    fn deserialize_string<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Unknown> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Unknown> {
        visitor.visit_borrowed_bytes(self.letter().as_bytes())
    }

    fn deserialize_byte_buf<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Unknown> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Unknown> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'static>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Unknown> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Unknown> {
        visitor.visit_seq(Elements { generator: self, left: 1 })
    }

    fn deserialize_map<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Unknown> {
        visitor.visit_map(Elements { generator: self, left: 1 })
    }

    fn deserialize_tuple<V: Visitor<'static>>(
        self,
        left: usize,
        visitor: V,
    ) -> Result<V::Value, Unknown> {
        visitor.visit_seq(Elements { generator: self, left })
    }

    fn deserialize_struct<V: Visitor<'static>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Unknown> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'static>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Unknown> {
        if self.made == self.choices.len() {
            self.choices.push((0, variants.len() as u32));
        }
        self.variants.push((name, self.choices[self.made].0));
        self.made += 1;
        visitor.visit_enum(self)
    }

    serde::forward_to_deserialize_any! {
        <V: Visitor<'static>>
        i8 i16 i32 i128 u128 f32 f64 char unit unit_struct tuple_struct identifier
        ignored_any
    }
}

/// The elements of a list, map or struct.
struct Elements<'a> {
    generator: &'a mut Generator,
    left: usize,
}

impl SeqAccess<'static> for Elements<'_> {
    type Error = Unknown;

    fn next_element_seed<S: DeserializeSeed<'static>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Unknown> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;
        seed.deserialize(&mut *self.generator).map(Some)
    }
}

impl MapAccess<'static> for Elements<'_> {
    type Error = Unknown;

    fn next_key_seed<S: DeserializeSeed<'static>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Unknown> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'static>>(
        &mut self,
        seed: S,
    ) -> Result<S::Value, Unknown> {
        seed.deserialize(&mut *self.generator)
    }
}

impl EnumAccess<'static> for &mut Generator {
    type Error = Unknown;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'static>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self), Unknown> {
        let (variant, _) = self.choices[self.made - 1];
        Ok((seed.deserialize(U32Deserializer::new(variant))?, self))
    }
}

impl VariantAccess<'static> for &mut Generator {
    type Error = Unknown;

    fn unit_variant(self) -> Result<(), Unknown> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'static>>(
        self,
        seed: S,
    ) -> Result<S::Value, Unknown> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'static>>(
        self,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Unknown> {
        self.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'static>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Unknown> {
        self.deserialize_tuple(fields.len(), visitor)
    }
}

/// The error for a type that [`Generator`] does not support yet.
#[derive(Debug)]
pub(super) struct Unknown;

impl std::error::Error for Unknown {}

impl fmt::Display for Unknown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a type that cannot be generated yet")
    }
}

impl de::Error for Unknown {
    fn custom<T: fmt::Display>(text: T) -> Unknown {
        panic!("{text}")
    }
}
