"""Watch coalescing in the proxy: many client watches share a few upstream watches."""
