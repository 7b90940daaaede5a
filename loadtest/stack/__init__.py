"""`make stack`: every single fault between application and member, under clients that check themselves."""
