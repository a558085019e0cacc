# Chapter 14: the base definition of the application, for all environments.
version: "3.7"

services:
  numbers-api:
    image: diamol/ch08-numbers-api
    networks: [app-net]
  numbers-web:
    image: diamol/ch08-numbers-web
    environment: {RngApi__Url: "http://numbers-api/rng"}
    networks: [app-net]
