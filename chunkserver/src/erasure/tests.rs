//! Tests of the coding job against a model of the record.
