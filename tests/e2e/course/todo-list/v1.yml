# Chapter 13: a stack without a deploy section.
version: "3.7"

services:
  todo-web:
    image: diamol/ch06-todo-list
    ports: ["8080:80"]
