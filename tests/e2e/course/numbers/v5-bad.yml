# The API is broken in its default configuration.
version: "3.7"

services:
  numbers-api: {image: "diamol/ch14-numbers-api:v5"}
