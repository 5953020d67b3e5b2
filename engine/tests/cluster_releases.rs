//! Commands, configurations, programs and data of earlier releases keep working.
