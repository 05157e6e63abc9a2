"""The relay, a Redis server to which all sites of a study connect, and what it stores."""
