"""Rules for the objects that users write: stacks, images, nodes and other resources."""
